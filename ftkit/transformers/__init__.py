"""Run Hugging Face's Trainer on replicas that may fail and rejoin: `Trainer(callbacks=[FtkitCallback()])`.

The adapter builds on `ftkit.accelerate`. `run.py` votes after the last backward pass of a step and before
gradient clipping.

These limits add to those in docs/transformers.md:

* A stream that is not wrapped in `ftkit.Lanes` draws from its own copy of the global random generators. If
  the script seeds those generators later, the stream does not change.
* `total_flos` counts the operations of only one replica.
* TRL's own metrics include the attempts at a step that have failed.
* If one of the framework's checkpoints is unfinished or unreadable, a replica warns and tries the previous
  one. With FSDP2, an unreadable one raises the error instead.
* Lists are gathered as JSON, so tuples arrive as lists.
* The functions in `accelerate.utils` do not reach other replicas. There is one exception, on which TRL
  relies: if the file that defines a Trainer subclass has a line such as `from accelerate.utils import
  gather`, ftkit replaces that function there during `train()`.

If several steps of `GRPOTrainer` train on the same completions, all replicas keep a copy, so that a restarted
replica can continue. If the number of replicas changes, they generate new ones.
"""

from ftkit.runtime.private_names import explaining_imports

with explaining_imports():
    from ftkit.transformers.callback import FtkitCallback

__all__ = ["FtkitCallback"]
