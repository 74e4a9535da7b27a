"""One reading of a rank's waits is consistent, whatever other threads do meanwhile."""

import math
from contextlib import ExitStack

from ftkit.runtime.activity.waits import Waits


def test_a_reading_counts_the_waiting_operations_and_finds_the_oldest():
    waits = Waits()
    assert waits.read() == (0, math.inf, False)
    waits.sources += [lambda: [None, 7.0], lambda: [3.0, 3.0]]
    assert waits.read() == (3, 3.0, False)


def test_a_heal_that_ends_during_a_reading_is_not_taken_for_a_slow_peer():
    waits = Waits()
    with ExitStack() as heal:
        heal.enter_context(waits.regrouping())
        waits.sources.append(lambda: [heal.close()])
        during, after = waits.read(), waits.read()
    assert (during.num_operations, during.is_regrouping) == (1, True)
    assert (after.num_operations, after.is_regrouping) == (0, False)
