"""List the situations by parsing their files, so that collecting the tests imports no framework."""

from __future__ import annotations

import ast
import zlib
from dataclasses import dataclass, field
from pathlib import Path

KINDS = ("tensors", "forward", "loaders", "options", "healing", "optimizers", "ports", "size")
MOMENTS = ("before_forward", "in_backward", "between_optimizers", "after_step")
LAYOUTS = {"single": 1, "copies": 2, "fsdp": 2}
"""The number of ranks in a replica group: one rank, ranks with copies of the model, and ranks with FSDP2."""


@dataclass(frozen=True)
class Situation:
    """A training script, and how its runs are judged."""

    module: str
    name: str
    kind: str
    replicas: int = 2
    oracle_size: int = 2
    """The number of ranks of DDP over gloo; 1 compares with one process on the same samples."""
    tolerance: float = 1e-9
    step: int = 5
    """The step in which the victim is killed, counted from 0."""
    moment: str | None = None
    victim: int | None = None
    """Situations whose ranks hold different buffers kill replica 1, since DDP keeps the buffers of rank 0."""
    rejoins: bool = True
    """If False, the victim is not restarted, and the others finish the job with `min_replicas=1`."""
    refused: str | None = None
    """For a feature that cannot be supported: a pattern for the error that names it at setup."""
    steps_before_refusal: int = 0
    """The steps that must begin until the mistake can be told from a right script."""
    warns: str | None = None
    """A pattern that one of ftkit's warnings must match."""
    refused_after_kill: str | None = None
    """For a script that only a restart makes wrong: a pattern for the error of the restarted replica."""
    never_warns: str | None = None
    """A pattern that none of ftkit's warnings may match."""
    starts_late: bool = False
    """Without a fault, replica 1 starts late in a job with `min_replicas=1` and `expected_replicas=2`."""
    extended: bool = False
    """Whether the situation's tests are marked `extended`."""
    arguments: dict = field(default_factory=dict)
    layout: str = "single"
    """A situation that names another layout runs only in that one."""
    follows_advice: bool = False
    """See `Run.follows_advice`."""

    @property
    def ranks(self) -> int:
        return LAYOUTS[self.layout]

    def kill(self) -> dict:
        """Return which rank is killed and when. The name decides what the situation leaves open."""
        number = zlib.crc32(self.name.encode())
        return {
            "victim": (number % 2 if self.victim is None else self.victim) * self.ranks + self.ranks - 1,
            "moment": self.moment or ("before_forward", "in_backward", "after_step")[number // 2 % 3],
            "step": self.step,
        }


def situation(**options):
    """Mark a function as a situation. The options are fields of `Situation`, and must be literals."""
    return lambda function: function


def situations() -> list[Situation]:
    found = []
    for path in sorted(Path(__file__).with_name("situations").glob("*.py")):
        for node in ast.parse(path.read_text()).body:
            for call in getattr(node, "decorator_list", ()):
                if isinstance(call, ast.Call) and ast.unparse(call.func) == "situation":
                    options = {word.arg: ast.literal_eval(word.value) for word in call.keywords}
                    found.append(Situation(path.stem, node.name, **options))
    return found
