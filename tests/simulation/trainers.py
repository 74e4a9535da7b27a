"""Simulate the loops of the two `Trainer` adapters through joins and heals.

The state is a log of the heads, steps and tails that have taken effect. The real `TrainerScript` decides, and
the final log must be that of an undisturbed loop.
"""

from __future__ import annotations

import random
from collections import Counter

from ftkit.core.script import Do
from ftkit.core.trainer_script import TrainerScript
from tests.simulation.world import Violation


class Trainer:
    """One process, whose peers serve their state before a step."""

    def __init__(self, dice: random.Random, seen: Counter) -> None:
        self.dice, self.seen = dice, seen
        self.num_epochs, self.length = dice.randint(1, 5), dice.randint(1, 4)
        self.total = self.num_epochs * self.length
        self.plain = ["head", *["step"] * self.length, "tail"] * self.num_epochs
        self.script = TrainerScript()
        self.log: list[str] = []

    @property
    def step(self) -> int:
        return self.log.count("step")

    def heal(self, chance: float) -> bool:
        starts = [at for at, part in enumerate(self.plain) if part == "step"][self.step :]
        if is_healed := bool(starts) and self.dice.random() < chance:
            self.log = self.plain[: self.dice.choice(starts)]
        return is_healed


class MovableLoop(Trainer):
    """Lightning's loop, which runs all its hooks, and whose counters the adapter sets."""

    received: list[str] | None = None
    epoch = index = 0
    prepared_for = -1
    """The epoch whose head has last run in this process. A head may change objects outside of the state."""

    def receive(self, chance: float) -> None:
        if self.heal(chance):
            self.received = [*self.log]
            self.script.receive_counters(is_in_epoch=True)

    def move_counters(self) -> None:
        if self.received is not None:
            self.epoch, self.index = divmod(self.received.count("step"), self.length)

    def head(self) -> None:
        if self.prepared_for == self.epoch:
            raise Violation("head", f"the process runs the head of epoch {self.epoch} twice")
        self.prepared_for = self.epoch
        self.log.append("head")

    def carry_out(self, actions: list[Do]) -> None:
        self.seen.update(actions)
        if Do.REPEAT_HEAD in actions:
            self.head()
        if Do.RESTORE in actions:
            self.log = [*self.received]

    def run(self) -> None:
        self.receive(0.5)
        self.move_counters()
        self.carry_out(self.script.begin_head())
        skips_head = self.received is not None
        while self.epoch < self.num_epochs:
            if not skips_head:
                self.head()
            while self.index < self.length:
                self.run_batch()
            self.receive(0.1)
            self.log.append("tail")
            self.epoch, self.index, skips_head = self.epoch + 1, 0, False

    def run_batch(self) -> None:
        self.receive(0.2)
        own_epoch = self.epoch
        self.move_counters()
        self.carry_out(self.script.catch_up(own_epoch, self.epoch))
        self.script.train_in(self.epoch)
        self.received = None
        if self.prepared_for != self.epoch:
            raise Violation("head", f"the process trains in epoch {self.epoch} without its head")
        self.log.append("step")
        self.index += 1


class FixedLoop(Trainer):
    """The loop of transformers, which counts with `range`, and whose hooks the adapter can withhold."""

    def hook(self, part: str) -> None:
        if self.script.counts:
            self.log.append(part)

    def run(self) -> None:
        for number in range(self.num_epochs):
            self.script.begin_head()
            self.hook("head")
            if number == 0 and self.dice.random() < 0.1:
                self.log = [*self.plain]
                self.script.skip_training()
            else:
                self.run_steps()
            self.script.begin_tail((self.step - 1) // self.length, is_last=self.step == self.total)
            self.hook("tail")
            if self.step == self.total:
                break

    def run_steps(self) -> None:
        for _ in range(self.length):
            self.heal(0.2)
            self.log.append("step")
            is_last = self.step % self.length == 0
            self.script.end_step((self.step - 1) // self.length, is_last=is_last)
            if is_last or self.script.is_stale:
                break


def simulate_trainers(seed: int, seen: Counter) -> None:
    """Run both loops through heals, and raise `Violation` unless each part has taken effect once."""
    for kind in (MovableLoop, FixedLoop):
        trainer = kind(random.Random(seed), seen)
        trainer.run()
        if trainer.log != trainer.plain:
            raise Violation("once", f"{kind.__name__} has ended with {trainer.log}")
