"""Run Hugging Face's Trainer on replicas that may fail and rejoin: `Trainer(callbacks=[FtkitCallback()])`."""

from ftkit.transformers.callback import FtkitCallback

__all__ = ["FtkitCallback"]
