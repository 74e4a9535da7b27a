"""Each part of an epoch takes effect exactly once, and the simulation notices planted bugs."""

import random
from collections import Counter

import pytest

from ftkit.core.script import Do, Script
from tests.simulation.script import simulate
from tests.simulation.seeds import commit
from tests.simulation.world import Violation

NUM_SEEDS = 100


@pytest.mark.parametrize("is_fresh", [False, True])
def test_each_part_of_an_epoch_takes_effect_once(is_fresh):
    first, seen = random.Random(commit()).randrange(10**9) if is_fresh else 0, Counter()
    for seed in range(first, first + NUM_SEEDS):
        simulate(seed, seen)
    assert set(seen) == set(Do)


def omitting(event, *actions):
    """Return an event that asks for none of these actions."""
    return {event.__name__: lambda *a, **k: [one for one in event(*a, **k) if one not in actions]}


def after(event, change):
    """Return an event after which `change(script)` spoils the machine."""

    def spoiled(script, *args, **options):
        found = event(script, *args, **options)
        change(script)
        return found

    return {event.__name__: spoiled}


BUGS = {
    "a repeated head changes the weights again": ("once", omitting(Script.begin_epoch, Do.PROTECT)),
    "a failed step is not undone": ("once", after(Script.abort, Script.keep)),
    "a failed step returns only to its last batch": (
        "once",
        {"begin_batch": lambda script, begin=Script.begin_batch: [*begin(script), Do.MARK]},
    ),
    "a received state is not protected": ("once", after(Script.receive, Script.keep)),
    "a half-run tail is not taken back": (
        "once",
        after(Script.end_data, lambda s: vars(s).update(has_tail_mark=False)),
    ),
    "a saved tail runs again as if unsaved": (
        "once",
        after(Script.save, lambda s: vars(s).update(is_tail_saved=False, has_tail_mark=False)),
    ),
    "an epoch is never stale": ("once", after(Script.load, lambda s: vars(s).update(is_stale=False))),
    "a heal forgets which loops the script has passed": (
        "once",
        after(Script.load, lambda s: vars(s).update(_to_pass=set(s._ended))),
    ),
    "the code between two data loops runs again": (
        "once",
        after(Script.end_data, lambda s: s.is_stale or s.keep()),
    ),
    "an ended data loop gets no example": ("variables", {"offer_example": lambda *_, **__: []}),
    "a tail without peers counts on": ("early stop", omitting(Script.end_data, Do.REPLAY_TAIL)),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found(name, monkeypatch):
    invariant, events = BUGS[name]
    for event, function in events.items():
        monkeypatch.setattr(Script, event, function)
    with pytest.raises(Violation) as found:
        [simulate(seed) for seed in range(3000)]
    assert found.value.invariant == invariant
