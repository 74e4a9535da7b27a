"""Small training programs whose checkpoints hold a declaration, or a plan that the resume does not repeat.

The programs must not be adapted to later changes of ftkit: they stand for the scripts that users have.
"""

import argparse
import enum
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from tests.compat import loaders, planned


class Loss(enum.Enum):
    SQUARED = "squared"


@dataclass
class Options:
    rate: float = 0.05
    loss: Loss = Loss.SQUARED
    widths: list = field(default_factory=lambda: [3, 2, 1])

    def __post_init__(self):
        self.depth = len(self.widths) - 1


CONFIG = {"options": Options(), "flags": argparse.Namespace(data=Path("data/train"), seed=7, name=None)}

KINDS = {
    "declaration": partial(loaders.in_epochs, loaders.with_sampler, config=CONFIG),
    "stored_plan": planned.with_parts,
}
