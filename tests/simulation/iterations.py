"""Simulate iterations with several updates through failed steps, bad batches, deaths, joins and resumes.

The real `Iteration` with its `Turns`, `Ledger`, `Script` and `Triage` decide, and `Member` connects
them as `ftkit.loop` does. Its peer only takes batches, dies and returns. The weights are a count of the
batches on which each update has trained. Each good batch must count once in each pass and update, up to
the place at which the job ends. No epoch may have more iterations than the planned ones.

Only the script knows how many updates it makes. `Turns` must predict which iterations need a savepoint, and
after which vote the peer may return.
"""

from __future__ import annotations

import math
import random
from collections import Counter

from ftkit.core.draw import BatchRule, make_draw
from ftkit.core.iteration import Iteration
from ftkit.core.ledger import Deal, Ledger
from ftkit.core.script import Script, Stage
from ftkit.core.triage import Action, Data, Measurement, Triage
from tests.simulation.world import Violation

EPOCHS, BOTH = 3, ("a", "b")
FORMS = ("round", "turns", "counted")
"""One optimizer makes all updates of a batch, or each has its own, or the script counts its iterations."""


class Optimizer:
    """Stands for an optimizer, of which `Turns` knows only the identity."""


class Member:
    """The member "a" of a job that is planned for two."""

    def __init__(self, dice: random.Random, seen: Counter) -> None:
        self.dice, self.seen = dice, seen
        self.num_updates, self.length = dice.randint(1, 3), dice.choice((6, 8))
        self.form = dice.choice(FORMS)
        self.optimizers = [Optimizer() for _ in range(self.num_updates if self.form == "turns" else 1)]
        self.bad = dice.choice((None, None, 0, 2))
        """The position of a batch whose first update has no finite gradient."""
        self.members = BOTH
        self.weights: Counter = Counter()
        self.num_kept = self.num_tries = 0
        """How many iterations were kept and begun."""
        self.lengths: Counter = Counter()
        """The number of kept iterations in each epoch."""
        self.start_process()

    def start_process(self) -> None:
        self.iteration, self.ledger, self.script = Iteration(), Ledger(), Script()
        self.triage = Triage(is_on=True, most_faults=30)
        self.skipped: set = set()
        self.turns = self.iteration.turns
        self.turns.optimizers.update(self.optimizers)
        self.turns.is_declared = self.form == "counted"
        self.has_overrun = False

    def resume(self) -> None:
        position = self.script.position(has_finished=False, skips_tail=True)
        place = self.ledger.place
        lengths, per_batch = self.turns.lengths, self.turns.per_batch
        self.start_process()
        self.turns.load(lengths, per_batch)
        self.script.load(position)
        self.ledger.move_to(place)
        self.script.enter_loop("epochs", EPOCHS)

    def run(self) -> None:
        self.script.enter_loop("epochs", EPOCHS)
        while self.script.epoch < EPOCHS:
            self.script.begin_epoch()
            loop = self.ledger.place.loop
            while self.script.admit("data", has_ended=self.ledger.place.loop > loop):
                self.iterate()
                if self.dice.random() < 0.1:
                    self.resume()
                    break
            else:
                assert self.script.stage is Stage.TAIL
                self.script.end_epoch()

    def iterate(self) -> None:
        iteration, ledger = self.iteration, self.ledger
        self.num_tries += 1
        if self.num_tries > 1000:
            raise Violation("progress", "an iteration is repeated forever")
        if self.form != "counted":
            self.turns.begin_batch(lambda: True)
        iteration.open(can_undo=self.turns.has_top or self.turns.is_measuring)
        lengths, self.has_joined = [*self.turns.lengths], False
        weights, progress = self.weights.copy(), self.script.progress()
        batches = self.draw()
        verdicts = [self.update(number, batches) for number in range(self.num_updates)]
        self.seen[iteration.progress] += 1
        if iteration.must_repeat:
            self.weights = weights
            self.script.return_to(progress)
            self.turns.load(lengths, self.turns.per_batch)
            if any(verdicts) and not self.is_surprised():
                raise Violation("retries", "an undone iteration has ended a row of failures")
        elif iteration.is_intact:
            self.num_kept += 1
            self.check_top()
            self.lengths[self.script.epoch] += 1
        ledger.end_iteration(not iteration.must_repeat)
        self.turns.end_batch(is_whole=iteration.is_intact)
        iteration.close()
        if self.form == "counted":
            self.turns.restart()

    def is_surprised(self) -> bool:
        """Return whether the first batch has overrun for the first time, which may reset the retries."""
        is_new = self.turns.has_overrun and not self.has_overrun
        self.has_overrun |= is_new
        return is_new

    def check_top(self) -> None:
        """Require that the last vote of a kept iteration was predicted, once there was time to learn it."""
        if self.num_kept > 1 and not self.iteration.is_at_top:
            raise Violation("join", f"no replica could join after iteration {self.num_kept}")

    def draw(self) -> dict[str, tuple[int, int]]:
        """Deal the next batches, and return the epoch and the position of each taker's."""
        start, takers = self.ledger.head, self.triage.takers(self.members)
        offset = start.within.position if start.lag and not start.index else 0
        if start.limit is None and (offset or start.within.holes or self.members != BOTH):
            start = start.limited(self.length // 2, (start.epoch + 1, offset))
        draw = make_draw(start, [(taker, 0) for taker in takers], self.length, BatchRule())
        batches = {part.taker[0]: (start.epoch, part.first) for part in draw.held_by(takers)}
        if self.skipped & set(batches.values()):
            raise Violation("skip", f"one of {batches} was skipped")
        after = start.drawn(draw.after).wrapped(self.length)
        self.ledger.draw(after, Deal(draw))
        self.ends_pass = after.epoch > start.epoch
        self.is_last = after.loop > start.loop
        return batches

    def update(self, number: int, batches: dict) -> bool:
        """Vote on one update, and return whether that has reset the count of retries."""
        iteration, ledger, dice = self.iteration, self.ledger, self.dice
        self.turns.begin_step()
        if self.has_joined and iteration.can_undo:  # The join was agreed too early, as in `Iterations.met`.
            iteration.cut_short()
        iteration.begin()
        fails, resets = dice.random() < 0.08, False
        if dice.random() < 0.1:  # The survivor salvages the step, unless no later one could take the batch.
            self.members = ("a",)
            fails |= number == 0 and (self.ends_pass or self.triage.is_searching)
        fails |= iteration.is_intact and not iteration.admits(self.members)
        self.turns.take(self.optimizers[number % len(self.optimizers)])
        iteration.end()
        if fails or not self.approves(number, batches):
            iteration.fail()
            iteration.interrupt()
            ledger.abort()
            ledger.agree(ledger.proposed)
        else:
            self.weights.update((number, *batches[name]) for name in self.members if name in batches)
            resets = iteration.commit()
            self.script.commit()
            if self.form == "counted":
                self.turns.commit(self.num_kept)
            if number == 0:
                ledger.commit(self.members)
                iteration.rely_on(self.members)
                if self.is_last:
                    self.script.commit_last_batch("data")
        self.has_joined = iteration.is_at_top and self.members != BOTH and dice.random() < 0.3
        if self.has_joined:
            self.members = BOTH
        return resets

    def approves(self, number: int, batches: dict) -> bool:
        holders = [name for name, (_, at) in batches.items() if (number, at) == (0, self.bad)]
        data = Data.UNKNOWN if number else Data.MOVABLE
        action, names, _ = self.triage.judge(
            {name: Measurement([math.nan if name in holders else 1.0], data=data) for name in self.members},
            begins_iteration=number == 0,
            ends_iteration=self.iteration.is_at_top,
            is_repeated=self.iteration.is_repeated,
        )
        self.seen[action] += 1
        if action is Action.SKIP:
            self.ledger.propose(self.ledger.held_by(names))
            self.skipped |= {batches[name] for name in names}
        if action not in (Action.COMMIT, Action.REPEAT, Action.SKIP) or self.triage._scores_now():
            raise Violation("blame", "a healthy member is blamed for a bad batch")
        return action is Action.COMMIT


def simulate(seed: int, seen: Counter | None = None) -> None:
    """Run one job, and raise `Violation` unless it has trained as a plain loop does."""
    member = Member(random.Random(seed), Counter() if seen is None else seen)
    member.run()
    good = [at for at in range(member.length) if at != member.bad]
    if max(member.lengths.values()) > member.length // 2:
        raise Violation("length", f"the epochs have {[*member.lengths.values()]} iterations")
    end = member.ledger.place
    owed = {(end.epoch, at) for span in end.within.holes for at in range(*span)}
    due = [
        (epoch, at)
        for epoch in range(EPOCHS)
        for at in good
        if (epoch, at) < (end.epoch, end.within.position)
    ]
    if end.epoch < EPOCHS and [*member.lengths.values()][-1] < member.length // 2 and member.bad is None:
        raise Violation("once", f"the last epoch has ended early, at {end}")
    wanted = Counter((n, *batch) for n in range(member.num_updates) for batch in due if batch not in owed)
    if member.weights != wanted:
        raise Violation("once", f"lost: {[*wanted - member.weights]}, repeated: {[*member.weights - wanted]}")
