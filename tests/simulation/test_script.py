"""Each part of an epoch takes effect exactly once, and the simulation notices planted bugs."""

import random
import re
from collections import Counter
from pathlib import Path

import pytest

from ftkit.core.script import Do, Script
from ftkit.core.script_states import TRANSITIONS, ScriptEvent, State
from ftkit.core.trainer_script import TrainerScript
from tests.simulation.script import Replica, simulate
from tests.simulation.seeds import commit
from tests.simulation.trainers import simulate_trainers
from tests.simulation.world import Violation

NUM_SEEDS = 100


@pytest.mark.parametrize("is_fresh", [False, True])
def test_each_part_of_an_epoch_takes_effect_once(is_fresh):
    first, seen = random.Random(commit()).randrange(10**9) if is_fresh else 0, Counter()
    for seed in range(first, first + NUM_SEEDS):
        simulate(seed, seen)
        simulate_trainers(seed, seen)
    assert set(seen) == {*Do, *State}


def test_the_diagram_shows_each_state_and_only_transitions_of_the_table():
    page = (Path(__file__).parents[2] / "docs/internals/script.md").read_text(encoding="utf-8")
    diagram = page.partition("## The script's loop")[2].split("```")[1]
    arrows = {(State[a], State[b]) for a, b in re.findall(r"(\w+) --> (\w+)", diagram)}
    assert {before for before, _ in arrows} == set(State)
    assert arrows <= {arrow for row in TRANSITIONS.values() for arrow in row.items()}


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


def ignoring(event, handle=Script._handle):
    """Return a method with which `event` does not change the state."""
    return {"_handle": lambda script, one: None if one is event else handle(script, one)}


BUGS = {
    "a repeated head is called a head": ("state", ignoring(ScriptEvent.JOB_IS_AHEAD)),
    "an example is called a repeated head": ("state", ignoring(ScriptEvent.EXAMPLE_BEGAN)),
    "a tail is called a data loop": ("state", ignoring(ScriptEvent.DATA_ENDED)),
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
    "an epoch is never stale": ("once", ignoring(ScriptEvent.JOB_MOVED)),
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
    if invariant != "state":  # The bug must show in the result, even if it also leads to a wrong state.
        monkeypatch.setattr(Replica, "expect", lambda *_: None)
    for event, function in events.items():
        monkeypatch.setattr(Script, event, function)
    with pytest.raises(Violation) as found:
        [simulate(seed) for seed in range(3000)]
    assert found.value.invariant == invariant


@pytest.mark.parametrize("event", [ScriptEvent.EXAMPLE_ENDED, ScriptEvent.EPOCH_LEFT])
def test_the_table_refuses_what_follows_a_lost_event(event, monkeypatch):
    monkeypatch.setattr(Script, "_handle", ignoring(event)["_handle"])
    monkeypatch.setattr(Replica, "expect", lambda *_: None)
    with pytest.raises(AssertionError, match="cannot occur in"):
        [simulate(seed) for seed in range(3000)]


TRAINER_BUGS = {
    "a joiner's hooks take effect again": ("once", omitting(TrainerScript.begin_head, Do.RESTORE)),
    "a stale loop keeps its effects": ("once", omitting(TrainerScript.catch_up, Do.RESTORE)),
    "a heal into a later epoch skips its head": ("head", omitting(TrainerScript.catch_up, Do.REPEAT_HEAD)),
    "a loop with fixed steps is never stale": ("once", {"end_step": lambda s, epoch, **_: s.train_in(epoch)}),
    "the tail after an epoch's last step is withheld": (
        "once",
        {"end_step": lambda s, epoch, is_last, end=TrainerScript.end_step: end(s, epoch, is_last=False)},
    ),
    "a finished training ends its epoch again": ("once", {"skip_training": Script.complete}),
}


@pytest.mark.parametrize("name", TRAINER_BUGS)
def test_a_planted_bug_is_found_under_a_trainer(name, monkeypatch):
    invariant, events = TRAINER_BUGS[name]
    for event, function in events.items():
        monkeypatch.setattr(TrainerScript, event, function)
    with pytest.raises(Violation) as found:
        [simulate_trainers(seed, Counter()) for seed in range(3000)]
    assert found.value.invariant == invariant
