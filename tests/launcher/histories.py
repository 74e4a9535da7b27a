"""Histories in which a group of two ranks ends in the same way at every start.

`decisions-c038b4f.json` holds what the state machines of that release decided in each history: the number of
starts until a node exited, and the nodes' exit codes. A node that was still restarting has the code null.
"""

import itertools
from typing import NamedTuple

MOST_STARTS = 15
BUG = ("Traceback", '  File "train.py", line 9, in step', "KeyError: 'loss'")
DEVICE = ("Traceback", '  File "linear.py", line 1, in forward', "RuntimeError: CUDA error")
VICTIM = ("Traceback", '  File "c10d.py", line 5, in all_gather', "RuntimeError: Connection closed by peer")
EXITS = {
    "success": [(0, 0, ()), (1, 0, ())],
    "code 75": [(0, 75, ()), (1, 75, ())],
    "code 76": [(0, 76, ()), (1, 76, ())],
    "code 2": [(0, 2, ()), (1, 2, ())],
    "1 before 2": [(0, 1, VICTIM), (1, 2, ())],
    "segfault": [(1, -11, ()), (0, 1, VICTIM)],
    "all killed": [(0, -9, ()), (1, -9, ())],
    "bug": [(1, 1, BUG), (0, 1, BUG)],
    "bug of rank 0": [(0, 1, BUG), (1, 1, VICTIM)],
    "device of rank 0": [(0, 1, DEVICE), (1, 1, VICTIM)],
}
"""The rank, the exit status and the traceback of each exit, in their order."""


class Case(NamedTuple):
    command: str
    exits: str
    reaches: str
    ran_s: int

    def __str__(self):
        return ", ".join(map(str, self))


CASES = [
    Case(*choice)
    for choice in itertools.product(
        ("launch", "one node", "two nodes"), EXITS, ("setup", "same step", "later step"), (10, 90)
    )
]
