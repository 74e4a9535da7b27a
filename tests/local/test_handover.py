"""All ranks of a group process the events of a round in the same inner step."""

from __future__ import annotations

import random
import threading
import time

import pytest

from ftkit.local.handover import Handover, RoundStage

DEADLINE_S = 60.0


class Ranks:
    """A simulated agreement among a group's ranks, which completes only when all ranks take part."""

    def __init__(self, num: int) -> None:
        self._numbers: list[int] = []
        self._greatest = 0
        self._all = threading.Barrier(num, self._merge, timeout=DEADLINE_S)
        self._lock = threading.Lock()

    def _merge(self) -> None:
        self._greatest, self._numbers = max(self._numbers), []

    def agree(self, number: int) -> int:
        with self._lock:
            self._numbers.append(number)
        self._all.wait()
        return self._greatest


@pytest.mark.parametrize("seed", range(3))
def test_all_ranks_process_an_event_in_the_same_inner_step(seed: int) -> None:
    """This holds when one rank trains or reports faster, and when the ranks block on an event."""
    ranks, heard, last = Ranks(3), [[], [], []], 60
    handovers: list[Handover[int]] = [Handover(ranks.agree, lambda: None) for _ in range(3)]

    def tell(i: int) -> None:
        chance = random.Random(f"{seed} {i}")
        for number in range(last + 1):
            if chance.random() < 0.5:
                time.sleep(chance.random() * 2e-3)
            handovers[i].tell(handovers[i].committed, number)

    def train(i: int) -> None:
        chance, told, steps = random.Random(f"{i} {seed}"), handovers[i], 0
        while told.place != last:
            if chance.random() < 0.5:
                time.sleep(chance.random() * 2e-3)
            looks, before = told.end_step(), told.place
            steps += 1
            if looks:
                told.look()
            if steps % 7 == 0 and told.place != last:  # all ranks wait at this point
                told.wait()
            if told.place != before:
                heard[i].append((steps, told.place))

    threads = [threading.Thread(target=f, args=(i,), daemon=True) for i in range(3) for f in (tell, train)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(DEADLINE_S)
    assert not any(thread.is_alive() for thread in threads), heard
    assert len(heard[0]) > 5
    assert heard[0] == heard[1] == heard[2]


def test_a_snapshot_is_withdrawn_when_a_quorum_has_to_form_first() -> None:
    """The next inner step changes the parameters, so the earlier request is obsolete."""
    woken: list[bool] = []
    rounds: Handover[int] = Handover(None, lambda: woken.append(True))
    rounds.tell(rounds.joined, 0, ahead=0, wanted=0, received=False, committed=False, is_first=True)
    rounds.end_step()
    rounds.look()
    rounds.offer()
    assert (rounds.requested, woken) == (True, [True])
    rounds.tell(rounds.left)
    assert not rounds.requested
    rounds.wait_copied()
    assert (rounds.state, rounds.requested, rounds.failed) == (RoundStage.RESTING, False, False)
