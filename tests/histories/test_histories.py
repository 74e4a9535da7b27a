"""No history of submissions lets an experiment train another's model, or refuses a right restart."""

import itertools
import re

import pytest

from ftkit.core import experiment
from tests.histories.plan import KNOWN, histories, play, sample, violations
from tests.histories.pure import PureWorld
from tests.histories.real import real_world


def wrong(chosen):
    """Return the first history that goes wrong without processes, and why."""
    judged = ((history, violations(play(history, PureWorld()))) for history in chosen)
    return next((found for found in judged if found[1]), None)


@pytest.mark.parametrize(
    "stride", [211, pytest.param(1, marks=[pytest.mark.extended, pytest.mark.timeout(900)])]
)
@pytest.mark.parametrize("declares", [False, True])
def test_no_history_goes_wrong_in_the_decisions(stride, declares):
    assert wrong(itertools.islice(histories(declares=declares), 0, None, stride)) is None


@pytest.mark.parametrize(
    ("differences", "symptom"), [([], "trained the model|trained nothing"), (["a key"], "refused")]
)
def test_the_search_finds_a_wrong_comparison_of_declarations(monkeypatch, differences, symptom):
    monkeypatch.setattr(experiment, "other_keys", lambda ours, theirs: differences)
    assert re.search(symptom, wrong(itertools.islice(histories(declares=True), 0, None, 211))[1][0])


@pytest.mark.parametrize(
    ("name", "answer", "symptom"),
    [
        ("_is_restart", True, "trained"),
        ("_is_of_place", True, "trained"),
        ("difference", "a fact", "refused"),
    ],
)
def test_the_search_finds_a_wrong_excuse_or_refusal(monkeypatch, name, answer, symptom):
    monkeypatch.setattr(experiment, name, lambda *_: answer)
    assert symptom in wrong(itertools.islice(histories(), 0, None, 211))[1][0]


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "name",
    [
        "pruned trial",
        "finished directory",
        "declared edit",
        *(
            pytest.param(one, marks=pytest.mark.extended)
            for one in ("second array", "standalone", "declared chain", "declared trials", *range(10))
        ),
    ],
)
def test_no_history_goes_wrong_with_real_processes(tmp_path, name):
    with real_world(tmp_path) as world:
        processes = play(KNOWN.get(name) or sample(name, 1, declares=name >= 6)[0], world)
    assert processes[0].has_trained
    assert violations(processes) == []
