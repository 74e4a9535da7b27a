"""The launchers keep their invariants on simulated hosts, and a planted bug breaks each of them."""

import inspect
import textwrap

import pytest

from ftkit.launcher.group_start import GroupStart
from ftkit.launcher.node import NodeMachine
from ftkit.launcher.restarts import Review
from tests.simulation.hosts import OF_A_HOST, OF_THE_SCRIPT, Violation, World


def worlds(cause, seeds):
    return (world for world in map(World, seeds) if world.cause == cause)


@pytest.mark.parametrize("cause", ["", *OF_A_HOST, *OF_THE_SCRIPT])
@pytest.mark.parametrize("seeds", [range(200), pytest.param(range(200, 3000), marks=pytest.mark.extended)])
def test_the_invariants_hold_and_the_report_names_the_true_faults(cause, seeds):
    assert sum(len(world.play().truth) for world in worlds(cause, seeds)) > 0


@pytest.mark.parametrize(
    ("check", "cause", "owner", "method", "right", "wrong"),
    [
        ("N1", "", NodeMachine, "_run", "if attempt.alive:", "if False:"),
        ("N2", "leak", Review, "_evidence_against", " or self._blame.key in self._history.retired_for", ""),
        ("N3", "probe", Review, "_replace_host", "if is_due and", "if False and"),
        ("N3", "hang", Review, "_suspects", "Kind.HANG, ", ""),
        ("N4", "deadlock", Review, "_next_history", " and view.position > before.furthest", ""),
        ("N4", "slow setup", GroupStart, "__init__", "if 0 in self.alive:", "if False:"),
        ("report", "", NodeMachine, "_run", "self._log_verdict(outcome, blame)", "pass"),
    ],
)
def test_a_planted_bug_is_found(monkeypatch, check, cause, owner, method, right, wrong):
    function, planted = getattr(owner, method), {}
    source = textwrap.dedent(inspect.getsource(function))
    assert right in source
    exec(source.replace(right, wrong), function.__globals__, planted)
    monkeypatch.setattr(owner, method, planted[method])
    with pytest.raises(Violation, match=f"^{check}:"):
        [world.play() for world in worlds(cause, range(200))]
