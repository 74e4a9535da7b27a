"""Run a training loop that uses Hugging Face's Accelerate on replicas that may fail and rejoin.

from ftkit.accelerate import Accelerator  # instead of: from accelerate import Accelerator
"""

from ftkit.process.private_names import explaining_imports

with explaining_imports():
    from ftkit.accelerate.accelerator import Accelerator

__all__ = ["Accelerator"]
