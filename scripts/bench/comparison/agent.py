"""Run torchrun's agent in a process that has already imported other modules."""

from __future__ import annotations

from torch.distributed import run
from torch.distributed.elastic.rendezvous import dynamic_rendezvous


def main() -> None:
    """Run torchrun with this process's arguments.

    The rendezvous inspects the stack to name each event, and by default discards the events. Under `python
    -c` or `-m`, each inspection searches all imported modules, so agents would miss their rendezvous.
    """
    vars(dynamic_rendezvous)["get_method_name"] = lambda depth=2: ""
    run.main()
