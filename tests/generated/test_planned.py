"""The array for `planned_batch` holds every pair, a sample of it passes, and its judge finds planted bugs."""

import random
from dataclasses import replace

import pytest

from tests.generated import planned, render
from tests.generated.judge import Verdict, judge
from tests.generated.spec import FRONTS, Fault, Spec, objection
from tests.simulation.seeds import commit

KILLED = Spec(planned_batch=True, epochs=2, samples=96, faults=(Fault("kill", 3, absence=4),))
PLANTED = {
    "an unseeded part": "edit(parts.Parts, '_enter', 'part.key, generators', 'part.key, {}')",
    "a mean over the present ranks": "edit(parts.Parts, 'run', 'self._drawn.draw.scale', '1')",
}
"""These bugs leave an undisturbed run consistent in itself, so only the comparison of two runs finds them."""
pytestmark = pytest.mark.timeout(400)


@pytest.mark.slow
def test_the_array_holds_each_pair_and_counts_only_scripts_that_survive_their_faults():
    array = planned.array()
    verdicts = {
        spec: Verdict("equal", survived=tuple(one.kind for one in spec.faults), loaded_snapshot=True)
        for spec in array
    }
    assert not planned.missing(verdicts)
    cut_short = {spec: replace(verdict, survived=()) for spec, verdict in verdicts.items()}
    assert planned.missing(cut_short) == planned.missing({})
    for spec in array:
        assert spec.planned_batch
        assert not objection(spec)
        compile(render.port(spec), "port", "exec")


@pytest.mark.slow
@pytest.mark.parametrize("number", [0, *(pytest.param(n, marks=pytest.mark.extended) for n in (1, 2, 3))])
def test_a_row_for_this_commit_equals_its_undisturbed_run(number, etcd_url, tmp_path):
    array = planned.array()
    row = random.Random(commit()).sample(range(len(array)), 4)[number]
    verdict = judge(array[row], tmp_path, etcd_url)
    assert verdict.outcome == "equal", f"{verdict}\nscripts/generate.py --pairs --planned-batch --row {row}"


@pytest.mark.extended
@pytest.mark.parametrize("bug", [*PLANTED, None])
def test_the_search_fails_only_with_a_planted_bug(bug, etcd_url, tmp_path):
    prologue = "from ftkit.preparation.parts import running as parts\n"
    prologue += "from tests.generated.points.planted import edit\n"
    verdict = judge(KILLED, tmp_path, etcd_url, f"{prologue}{PLANTED.get(bug, '')}\n{render.port(KILLED)}")
    assert (verdict.outcome, verdict.kind) == (("failed", "net") if bug else ("equal", "")), verdict
    assert len(verdict.struck) == 1


@pytest.mark.extended
@pytest.mark.parametrize(
    "spec", planned.quirks(), ids=lambda one: f"{one.front}-{one.quirk}-{one.planned_batch}"
)
def test_a_part_that_influences_the_next_is_refused_or_harmless(spec, etcd_url, tmp_path):
    verdict = judge(spec, tmp_path, etcd_url)
    assert verdict.outcome == ("refused" if spec.breaks_a_rule else "equal"), verdict


@pytest.mark.extended
def test_a_failed_first_update_does_not_cost_a_replica_the_seed(etcd_url, tmp_path):
    """The clipping repeats the first update. A heal follows, and the second update settles the seed."""
    spec = replace(KILLED, front="accelerate", loader="lanes", samples=216, drop_last=True, faults=())
    spec = replace(spec, second_optimizer="turns", clips=True, plan="uneven", ranks=2, shards=True)
    verdict = judge(spec, tmp_path, etcd_url)
    assert verdict.outcome == "equal", verdict


@pytest.mark.gpu
@pytest.mark.extended
@pytest.mark.parametrize("front", FRONTS)
def test_a_job_on_gpus_equals_its_undisturbed_run(front, etcd_url, tmp_path):
    """The dropout draws from the GPU's generator, and the frameworks must move the extra batches too."""
    verdict = judge(replace(KILLED, front=front, device="cuda"), tmp_path, etcd_url)
    assert (verdict.outcome, verdict.survived) == ("equal", ("kill",)), verdict
