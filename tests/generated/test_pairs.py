"""The covering array holds every pair, counts only what a run has shown, and its fixed rows pass."""

from dataclasses import fields, replace
from pathlib import Path

import pytest

from tests.generated import pairs, render
from tests.generated.features import GUIDES, completed, row_of, spec_of
from tests.generated.judge import Verdict, judge
from tests.generated.spec import Fault, Spec, objection

ROWS = {
    "state-per-rank-and-a-snapshot": Spec(
        per_rank=True,
        ema=True,
        replicas=1,
        ranks=2,
        epochs=5,
        snapshots=True,
        faults=(Fault("total loss", 14),),
    ),
    "a-sampler-that-the-script-divides": Spec(
        divides=True,
        replicas=1,
        ranks=2,
        scheduler="step",
        checkpoint_every=3,
        faults=(Fault("total loss", 7),),
    ),
    "lanes-with-a-scaler-and-two-optimizers": Spec(
        loader="lanes",
        samples=48,
        scaler=True,
        second_optimizer="together",
        objects=True,
        faults=(Fault("kill", 2),),
    ),
    "diloco-with-a-schedule": Spec(
        loader="ftkit", samples=64, local="DiLoCo", scheduler="step", waits=True, faults=(Fault("kill", 3),)
    ),
    "a-preemption-between-two-turns": Spec(
        second_optimizer="turns", checkpoint_every=100, faults=(Fault("preemption", 5, delay=8),)
    ),
    "a-kill-between-two-turns": Spec(second_optimizer="turns", faults=(Fault("kill", 1, delay=11),)),
    "our-loader-and-a-failed-first-turn": Spec(
        loader="ftkit", second_optimizer="turns", faults=(Fault("error", 3),)
    ),
    "lanes-with-an-idle-rank-and-two-turns": Spec(
        loader="lanes", samples=56, second_optimizer="turns", faults=(Fault("kill", 2),)
    ),
    "random-batches-and-a-snapshot-that-one-replica-lacks": Spec(
        loader="none", seeding="none", epochs=5, snapshots=True, faults=(Fault("total loss", 14),)
    ),
    "buffers-and-a-snapshot-that-one-replica-lacks": Spec(
        buffers="counter", epochs=5, snapshots=True, faults=(Fault("total loss", 14),)
    ),
}
pytestmark = pytest.mark.timeout(400)


def passed(spec):
    return Verdict("equal", survived=tuple(fault.kind for fault in spec.faults), loaded_snapshot=True)


def test_each_dimension_names_a_guide():
    docs = Path(__file__).parents[2] / "docs"
    assert all((docs / name).exists() for names in GUIDES for name in names.split())


@pytest.mark.slow
def test_the_array_holds_each_pair_that_has_no_reason_against_it():
    array = pairs.array()
    held = set().union(*(pairs.pairs_of(row_of(spec)) for spec in array))
    assert held == set(pairs.PAIRS) - pairs.inexpressible().keys()
    assert set(pairs.missing({spec: passed(spec) for spec in array})) == pairs.REFUSALS.keys()
    fixed = {field.name for field in fields(Spec) if len({getattr(spec, field.name) for spec in array}) == 1}
    of_local_pairs = {"by_hand", "fragments", "delay", "alpha", "drops_overlap", "outer", "outer_scheduler"}
    of_local_pairs |= {"state", "counts_first"}
    of_devices = {"device", "pin_memory"}
    of_plans = {"planned_batch", "has_default_plan", "plan", "resumes_on", "quirk"}
    assert fixed - of_local_pairs - of_devices - of_plans == {"augments", "noisy"}
    for spec in array:
        assert not objection(spec)
        compile(render.port(spec), "port", "exec")
        code = compile(render.original(spec, replays=True), "original", "exec")
        assert not [name for name in code.co_names if "ftkit" in name.lower() or name == "manager"]
    text = " ".join((Path(__file__).parents[2] / "TESTING.md").read_text().split())
    assert f"{len(pairs.FEATURES)} features make {len(pairs.PAIRS):,} pairs" in text
    assert f"{len(pairs.inexpressible())} cannot be expressed" in text


def test_a_pair_counts_only_if_its_script_has_survived_all_its_faults():
    spec = spec_of(completed({"ema": True, "snapshots": True}))
    pair, verdict = (("ema", True), ("snapshots", True)), passed(spec)
    assert pair in pairs.covered_by(spec, verdict)
    assert pair not in pairs.covered_by(spec, replace(verdict, loaded_snapshot=False))
    assert not pairs.covered_by(spec, replace(verdict, survived=("kill",)))
    assert not pairs.covered_by(spec, replace(verdict, outcome="failed"))
    assert not pairs.covered_by(Spec(), passed(Spec()))


@pytest.mark.slow
def test_a_refusal_covers_only_the_pair_that_its_error_names(etcd_url, tmp_path):
    spec = Spec(loader="ftkit", drop_last=True, ema=True)
    verdict = judge(spec, tmp_path, etcd_url)
    assert pairs.covered_by(spec, verdict) == {(("drop_last", True), ("loader", "ftkit"))}
    assert not pairs.covered_by(spec, replace(verdict, reason="ConfigError: something else"))


@pytest.mark.slow
@pytest.mark.parametrize("name", ROWS)
def test_a_fixed_row_equals_plain_torch(name, etcd_url, tmp_path):
    verdict = judge(ROWS[name], tmp_path, etcd_url)
    assert (verdict.outcome, len(verdict.struck)) == ("equal", len(ROWS[name].faults)), verdict


@pytest.mark.extended
def test_the_ranks_of_a_frozen_group_agree_on_lightnings_collectives(etcd_url, tmp_path):
    """The group freezes in a validation. Its first rank has entered a reduction, and its second has not."""
    spec = Spec(
        front="lightning", samples=64, ranks=2, tail=("validate",), faults=(Fault("freeze", 4, 2, 1),)
    )
    verdict = judge(spec, tmp_path, etcd_url)
    assert (verdict.outcome, len(verdict.struck)) == ("equal", 1), verdict


@pytest.mark.extended
@pytest.mark.parametrize(
    ("spec", "right", "wrong", "kind"),
    [
        (Spec(loader="ftkit", local="DiLoCo"), "ftkit.DiLoCo", "ftkit.LocalSGD", "weights"),
        (Spec(loader="ftkit", local="LocalSGD"), "epochs=EPOCHS", "epochs=2", "samples"),
        (Spec(loader="lanes"), "[lane::", "[lane // 2::", "samples"),
    ],
    ids=["the-outer-step", "the-samples-of-the-rounds", "lanes-that-overlap"],
)
def test_the_judge_fails_a_wrong_row(spec, right, wrong, kind, etcd_url, tmp_path):
    verdict = judge(spec, tmp_path, etcd_url, render.port(spec).replace(right, wrong))
    assert (verdict.outcome, verdict.kind) == ("failed", kind), verdict
