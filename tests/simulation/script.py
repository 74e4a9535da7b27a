"""Simulate the loops of random scripts through failed steps, suspensions, rehearsals and restarts.

A script is a list of parts, and each part appends its name to a log in the state. The real `Script` decides,
and `Replica` carries its actions out as `ftkit.loop.driver` does. A first run without faults supplies the
states that a peer or a checkpoint could hold. However often a replica then receives one, its final log must
be that of a plain loop: each head, batch and tail has taken effect exactly once. The machine's state
must also name the part that is running.
"""

from __future__ import annotations

import copy
import random
from collections import Counter
from dataclasses import dataclass

from ftkit.core.script import Do, Exit, Script
from ftkit.core.script_states import State
from tests.simulation.world import Violation


@dataclass(frozen=True)
class Program:
    """The shape of a script."""

    num_epochs: int
    lengths: tuple[int, ...]
    """The number of batches in each data loop of an epoch."""
    batches_per_step: int
    breaks_at_end: bool
    """Whether the script breaks out of each data loop after its last batch."""
    saves: bool
    """Whether the script calls `save_checkpoint` at the end of its tail."""

    @classmethod
    def draw(cls, dice: random.Random) -> Program:
        per_step = dice.choice([1, 1, 2])
        lengths = tuple(per_step * dice.randint(1, 3) for _ in range(dice.choice([1, 1, 2, 3])))
        return cls(dice.randint(1, 4), lengths, per_step, dice.random() < 0.2, dice.random() < 0.3)

    def plain_logs(self) -> tuple[list[str], list[str]]:
        """Return what a plain loop does to the small state, and to the rest of the state."""
        small, large = [], []
        for epoch in range(self.num_epochs):
            small.append(f"head {epoch}")
            large.append(f"head {epoch}")
            for loop, length in enumerate(self.lengths):
                batches = [f"batch {epoch}.{loop}.{index}" for index in range(length)]
                small += [*batches, f"after {epoch}.{loop}"]
                large += batches
            small.append(f"tail {epoch}")
        return small, large


class Crash(Exception):
    """The process is lost."""


class Replica:
    """One process of a script. Without `states`, it has no faults, and records the states that it passes."""

    def __init__(self, program: Program, dice: random.Random, states: list[dict] | None, seen: Counter):
        self.program, self.dice, self.seen = program, dice, seen
        self.has_faults, self.states = states is not None, states or []
        self.script = Script()
        self.num_received = 0
        self.small: list[str] = []
        self.large: list[str] = []
        self.tails = self.tails_before_this = self.tails_before_last = 0
        """A number in the small state, which an early stop would test, and its value before two tails."""
        self.committed: Counter = Counter()
        """The number of committed batches by epoch and data loop."""
        self.drawn: list[tuple[int, int]] = []
        self.mark = self.tail_mark = self.whole = None
        self.in_step = self.is_uncounted = self.is_rehearsal = self.has_rehearsed = False

    # -- the runtime -----------------------------------------------------------------------------------

    def carry_out(self, actions: list[Do]) -> None:
        for action in actions:
            self.seen[action] += 1
            if action is Do.MARK:
                self.mark = [*self.small], self.tails
            elif action is Do.RESTORE:
                self.small, self.tails = [*self.mark[0]], self.mark[1]
            elif action is Do.PROTECT and not self.is_rehearsal:
                self.whole = self.whole or copy.deepcopy((self.small, self.large, self.tails))
            elif action is Do.BEGIN_UNCOUNTED:
                self.is_uncounted = True
            elif action is Do.RELEASE:
                self.release()
            elif action is Do.MARK_TAIL:
                self.tail_mark = [*self.small], self.tails
                self.tails_before_this = self.tails
            elif action is Do.REPLAY_TAIL:
                self.tails = self.tails_before_last
            elif action is Do.END_EPOCH:
                self.tails_before_last = self.tails_before_this

    def release(self) -> None:
        self.is_uncounted = False
        if self.whole is not None:
            (self.small, self.large, self.tails), self.whole = self.whole, None

    def offer_state(self) -> None:
        """Let a peer or a checkpoint take the state, which is possible between any two steps."""
        if not self.has_faults:
            position = self.script.position(has_finished=False, skips_tail=False)
            tail = self.tail_mark if self.script.has_tail_mark and "stage" in position else None
            parts = self.small, self.large, self.tails, self.tails_before_last, self.committed
            self.states.append(copy.deepcopy({"position": position, "tail": tail, "parts": parts}))

    def receive(self, index: int) -> None:
        self.carry_out(self.script.take_back())
        state = copy.deepcopy(self.states[index])
        self.num_received += 1
        self.small, self.large, self.tails, self.tails_before_last, self.committed = state["parts"]
        self.carry_out(self.script.load(state["position"]))
        if state["tail"] is not None:
            self.small, self.tails = state["tail"]
        self.carry_out(self.script.receive(has_tail_mark=state["tail"] is not None))

    def join(self) -> None:
        """Heal after a rehearsal or a suspension. The job has not lost any of this replica's steps."""
        if self.in_step or not self.has_faults or (self.is_rehearsal and not self.has_rehearsed):
            return
        if self.is_rehearsal or self.dice.random() < 0.08:
            done = self.committed.total()
            later = [i for i, state in enumerate(self.states) if state["parts"][-1].total() >= done]
            self.is_rehearsal = False
            self.receive(self.dice.choice(later[:12]))
        self.release()

    def vote(self) -> None:
        self.has_rehearsed = True
        fails = self.is_uncounted or self.is_rehearsal or (self.has_faults and self.dice.random() < 0.15)
        if fails:
            self.carry_out(self.script.abort())
        else:
            for epoch, loop in self.drawn:
                self.large.append(f"batch {epoch}.{loop}.{self.committed[epoch, loop]}")
                self.committed[epoch, loop] += 1
            self.script.commit()
            if self.committed[epoch, loop] == self.program.lengths[loop]:
                self.script.commit_last_batch(str(loop))
        self.in_step, self.drawn = False, []

    def num_drawn(self, loop: int) -> int:
        return self.committed[self.script.epoch, loop] + len(self.drawn)

    def next_batch(self, loop: int) -> int | None:
        script, name = self.script, str(loop)
        was_running = script.uncounted_loop == name
        self.carry_out(script.offer_example(name, in_step=self.in_step))
        if self.is_uncounted and not was_running:
            return self.program.lengths[loop] - 1
        self.carry_out(script.end_batch(name))
        for joins in (True, False):
            if not script.admit(name, has_ended=self.num_drawn(loop) == self.program.lengths[loop]):
                self.end_data(name)
                return None
            if joins and not self.in_step:
                self.offer_state()
                self.join()
                self.carry_out(script.join())
        self.in_step = True
        self.carry_out(script.begin_batch())
        self.drawn.append((script.epoch, loop))
        return self.num_drawn(loop) - 1

    def end_data(self, name: str) -> None:
        self.carry_out(self.script.take_back())
        self.carry_out(self.script.end_data(name, is_rehearsal=self.is_rehearsal))

    def break_out(self) -> None:
        if name := self.script.uncounted_loop:
            self.carry_out(self.script.end_batch())
            self.end_data(name)
        else:
            self.carry_out(self.script.break_out())

    def epochs(self):
        script = self.script
        self.carry_out(script.approach_loop())
        script.enter_loop("epochs", self.program.num_epochs)
        while script.epoch < self.program.num_epochs:
            self.offer_state()
            self.join()
            self.carry_out(script.leave_epoch())
            if script.epoch < self.program.num_epochs:
                self.carry_out(script.begin_epoch())
                yield script.epoch
                self.release()
                self.carry_out(script.end_epoch())
        self.offer_state()
        self.carry_out(script.leave_loop(is_closed=False, is_rehearsal=self.is_rehearsal))
        if self.is_rehearsal:
            self.receive(len(self.states) - 1)
        script.complete()

    # -- the script ------------------------------------------------------------------------------------

    def expect(self, *states: State) -> None:
        self.seen[self.script.state] += 1
        if self.script.state not in states:
            raise Violation("state", f"{self.program} is in {self.script.state} instead of {states}")

    def do(self, part: str) -> None:
        self.small.append(part)
        if self.has_faults and self.dice.random() < 0.02:
            raise Crash

    def run(self) -> None:
        program = self.program
        for epoch in self.epochs():
            self.expect(State.REPEATED_HEAD if f"head {epoch}" in self.large else State.HEAD)
            self.do(f"head {epoch}")
            self.large.append(f"head {epoch}")
            for loop in range(len(program.lengths)):
                self.run_data_loop(epoch, loop)
                self.do(f"after {epoch}.{loop}")
            self.run_tail(epoch)
        self.expect(State.OUTSIDE)

    def run_data_loop(self, epoch: int, loop: int) -> None:
        has_run, before_loop = False, self.num_received
        while (index := self.next_batch(loop)) is not None:
            has_run = True
            self.expect(*([State.UNCOUNTED, State.STALE] if self.is_uncounted else [State.DATA]))
            self.do(f"batch {epoch}.{loop}.{index}")
            if (index + 1) % self.program.batches_per_step:
                continue
            was_uncounted, before = self.is_uncounted, self.script.num_commits
            self.vote()
            self.offer_state()
            is_done = was_uncounted or self.script.num_commits > before
            if self.program.breaks_at_end and is_done and index + 1 == self.program.lengths[loop]:
                self.break_out()
                break
        if not (has_run or self.script.is_stale or self.num_received > before_loop):
            raise Violation("variables", f"the tail of epoch {epoch} follows a data loop that has never run")

    def run_tail(self, epoch: int) -> None:
        if not self.program.breaks_at_end:
            self.expect(State.TAIL, State.STALE)
        is_alone = self.script.is_stale or self.is_rehearsal
        if is_alone and not self.program.breaks_at_end and self.tails != self.tails_before_last:
            raise Violation("early stop", f"a tail without peers counts on from {self.tails}")
        self.tails += 1
        self.do(f"tail {epoch}")
        if not self.program.breaks_at_end:  # No checkpoint can tell how much of the code after it has run.
            self.offer_state()
        if self.program.saves and self.script.save(in_step=self.in_step):
            self.offer_state()


def simulate(seed: int, seen: Counter | None = None) -> None:
    """Run one script through faults, and raise `Violation` unless each part has taken effect once."""
    dice, seen = random.Random(seed), Counter() if seen is None else seen
    program = Program.draw(dice)
    peer = replica = Replica(program, dice, None, seen)
    start = 0
    while True:
        try:
            replica.run()
        except Crash:
            start = dice.randrange(start, len(peer.states))
        else:
            found = replica.small, replica.large
            if found != program.plain_logs() or replica.script.exit is not Exit.COMPLETED:
                raise Violation("once", f"{program} has ended with {found}")
            if replica is not peer:
                return
            start = dice.randrange(len(peer.states))
        replica = Replica(program, dice, peer.states, seen)
        replica.receive(start)
        replica.is_rehearsal = dice.random() < 0.4
