"""Run Hugging Face's Trainer on replicas that may fail and rejoin: `Trainer(callbacks=[FtkitCallback()])`.

The adapter builds on `ftkit.accelerate`. `run.py` votes after the last backward pass of a step and before
gradient clipping.

docs/frameworks.md and docs/limits.md list the limits.
"""

from ftkit.process.private_names import explaining_imports

with explaining_imports():
    from ftkit.transformers.callback import FtkitCallback

__all__ = ["FtkitCallback"]
