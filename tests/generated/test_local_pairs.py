"""The array for local training holds every pair, a sample of it passes, and it finds earlier bugs."""

import random
from dataclasses import replace

import pytest

from tests.generated import local_pairs, render
from tests.generated.judge import Verdict, judge
from tests.generated.spec import Fault, Spec, objection
from tests.simulation.seeds import commit

COUNTING = Spec(
    loader="none",
    samples=96,
    epochs=4,
    local="DiLoCo",
    by_hand=True,
    state="objects",
    counts_first=True,
    scheduler="tail",
    faults=(Fault("late start", 0, absence=6),),
)
PLANTED = {
    "no-sharded-state": (replace(COUNTING, ranks=2, shards=True, samples=192), "state"),
    "counted-twice": (COUNTING, "counter"),
    "endless-wait": (replace(COUNTING, faults=(Fault("hang", 2),)), "hang"),
    "early-epoch": (replace(COUNTING, loader="ftkit"), "epochs"),
    "late-scheduler": (replace(COUNTING, checkpoint_every=1, faults=(Fault("total loss", 6),)), "rate"),
}
"""For each bug in `local_bugs.py`, a script that shows it, and the kind of its failure."""
pytestmark = pytest.mark.timeout(400)


@pytest.mark.slow
def test_the_array_holds_each_pair_and_counts_only_scripts_that_survive_their_faults():
    array = local_pairs.array()
    assert len(array) <= 40
    verdicts = {spec: Verdict("equal", survived=tuple(one.kind for one in spec.faults)) for spec in array}
    assert not local_pairs.missing(verdicts)
    cut_short = {spec: replace(verdict, survived=verdict.survived[1:]) for spec, verdict in verdicts.items()}
    assert local_pairs.missing(cut_short) == local_pairs.missing({})
    for spec in array:
        assert not objection(spec)
        compile(render.port(spec), "port", "exec")
        assert "ftkit" not in compile(render.original(spec), "original", "exec").co_names


@pytest.mark.slow
@pytest.mark.parametrize("number", [0, *(pytest.param(n, marks=pytest.mark.extended) for n in (1, 2, 3))])
def test_a_row_for_this_commit_equals_plain_torch(number, etcd_url, tmp_path):
    array = local_pairs.array()
    row = random.Random(commit()).sample(range(len(array)), 4)[number]
    verdict = judge(array[row], tmp_path, etcd_url)
    assert verdict.outcome == "equal", f"{verdict}\nscripts/generate.py --pairs --local --row {row}"


@pytest.mark.extended
@pytest.mark.parametrize("bug", PLANTED)
def test_the_search_finds_a_planted_bug(bug, etcd_url, tmp_path, monkeypatch):
    spec, kind = PLANTED[bug]
    monkeypatch.setenv("GENERATED_BUG", bug)
    if kind == "hang":
        monkeypatch.setattr("tests.generated.job.PATIENCE_S", 30)
    verdict = judge(spec, tmp_path, etcd_url)
    assert (verdict.outcome, verdict.kind, len(verdict.struck)) == ("failed", kind, 1), verdict
