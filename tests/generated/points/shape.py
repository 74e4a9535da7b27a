"""Describe a short script and its faults, and draw such a script from a seed."""

from __future__ import annotations

import random
from dataclasses import dataclass, fields, replace

from tests.generated.spec import FRONTS, OWN_LOOP

EPOCHS, BATCH, POISON = 3, 2, 4
FAULTS = {
    "error": "the victim reports an error",
    "vote": "the victim misses the result of its next vote, so only its peer commits",
    "death": "the victim dies, and stays away",
    "restart": "the victim dies, and receives the state some points later",
    "replacement": "the victim dies, and its peer waits for it",
    "spare": "the same, but the replacement is ready before the peer goes on",
    "freeze": "the victim is left out for some points, and then receives the state",
    "thaw": "the same, but the victim learns of it only at the moment when it begins a step",
    "preemption": "both replicas leave, and resume from their checkpoint",
    "save": "both report an error, save after that iteration, die and resume",
    "loss": "the victim dies; its peer saves while it waits and dies too, and both resume",
}
SCHEDULES = ("step", "first", "counter", "number", "epoch")
RETURNS = ("restart", "freeze", "thaw")
"""The faults after which the peer trains alone for `Shape.absence` points."""


@dataclass(frozen=True)
class Shape:
    """A script. The default of each field is its simplest value."""

    front: str = "plain"
    loader: str = "sequential"
    """Also "shuffle", a "sampler", a "stream", "lanes", that of "ftkit", or one "renewed" in each head."""
    loop: str = "epochs"
    """Also counted "iterations" over an endless loader, or only the loop over the "loader" of ftkit."""
    body: str = "update"
    """A step may also "accumulate" two batches. Two optimizers take "turns" on a batch, and a "round" makes
    one update for each of its samples."""
    batches: int = 4
    """The number of batches in a pass. With an odd number, one replica runs out first."""
    poisoned: bool = False
    """Whether one sample has no finite gradient in the first turn, so that `check_gradients` skips it."""
    victim: int = 1
    absence: int = 3
    """How many points the peer passes before the victim returns."""
    broadcasts: bool = False
    """Whether each tail requires the first replica's value. No replica may be absent then."""
    logs: bool = False
    """Whether the Hugging Face Trainer averages its loss after each step, and so before each tail."""
    schedule: str = "step"
    """The scheduler is called after each "step", or "first" in it. In the loop over the loader, it may also
    be called when a "counter" in the state, the step's "number" or the loader's "epoch" ends an epoch."""

    @property
    def samples(self) -> int:
        return self.batches * BATCH

    @property
    def iterations(self) -> int:
        """The planned number of iterations in all epochs."""
        return EPOCHS * -(-self.batches // (4 if self.body == "accumulate" else 2))

    def under(self, fault: str) -> Shape:
        """Reset the fields that this fault does not use, so that no job counts under two names."""
        victim = Shape.victim if fault in ("", "preemption", "save") else self.victim
        absence = self.absence if fault in RETURNS else Shape.absence
        return replace(self, victim=victim, absence=absence)

    def __repr__(self) -> str:
        changed = (field.name for field in fields(self) if getattr(self, field.name) != field.default)
        return f"Shape({', '.join(f'{name}={getattr(self, name)!r}' for name in changed)})"


def draw(seed: int) -> Shape:
    """Return the script of a seed. The frameworks get only the loaders that they divide among the ranks."""
    dice = random.Random(seed)
    front = dice.choices(FRONTS, (8, 2, 2, 2, 1))[0]
    loop = dice.choice(["epochs", "epochs", "iterations" if front == "plain" else "epochs"])
    body = dice.choice(["update", "accumulate", *["turns", "turns", "round"] * (front != "trainer")])
    loaders = ["sequential", "shuffle"] + ["lanes"] * (front != "trainer")
    loaders += ["renewed"] * (front in OWN_LOOP and loop == "epochs")
    loader = dice.choice(loaders + ["sampler", "stream", "ftkit", "lanes"] * (front == "plain"))
    is_padded = loader != "lanes" and (front != "plain" or loader in ("sampler", "ftkit"))
    batches = dice.choice((4, 6) if is_padded else (4, 5))
    if body == "accumulate":
        batches = 6 if loop == "epochs" and loader != "ftkit" else 8
    may_skip = front == "plain" and loader in ("sequential", "lanes", "stream", "ftkit")
    poisoned = may_skip and body in ("update", "turns") and dice.random() < 0.25
    shape = Shape(front, loader, loop, body, batches, poisoned, dice.randrange(2), dice.randint(1, 16))
    if front == "plain" and dice.random() < (0.4 if loader == "ftkit" else 0.1):
        # Such a loop undoes no committed update.
        shape = replace(shape, loader="ftkit", loop="loader", body="update", batches=6)
        schedule = dice.choice(SCHEDULES)
        return replace(shape, schedule=schedule, poisoned=poisoned and schedule == "step")
    return shape
