"""The generator covers what it claims, and its judge, its shrinker and its score can say no."""

from dataclasses import fields

import pytest

from tests.generated import render
from tests.generated.checks import Result, figures, grade
from tests.generated.judge import judge
from tests.generated.mistakes import ports
from tests.generated.shrink import shrink
from tests.generated.spec import FRONTS, Fault, Spec, draw, objection

SPECS = [draw(seed) for seed in range(400)]


def test_a_seed_always_gives_the_same_valid_spec():
    assert [draw(seed) for seed in range(20)] == SPECS[:20]
    assert not any(map(objection, SPECS))


def test_the_seeds_vary_every_field_and_mostly_keep_the_default_settings():
    fixed = {field.name for field in fields(Spec) if len({getattr(spec, field.name) for spec in SPECS}) == 1}
    of_pairs = {
        "second_optimizer",
        "scaler",
        "objects",
        "shards",
        "local",
        "snapshots",
        "own_resume",
        "notices",
    }
    of_pairs |= {
        "checks_gradients",
        "transport",
        "divides",
        "per_rank",
        "planned_batch",
        "plan",
        "resumes_on",
    }
    of_pairs |= {"device", "pin_memory", "autocast", "fused"}
    of_pairs |= {"compiles", "recomputes", "keeps_gradients", "persistent_workers", "stops_gc", "per_token"}
    of_pairs |= {"by_hand", "fragments", "delay", "alpha", "drops_overlap", "outer", "outer_scheduler"}
    of_pairs |= {"state", "counts_first", "has_default_plan", "quirk"}
    assert fixed - of_pairs == {"augments", "noisy"}, "only the ports for the check have these"
    assert sum(spec.has_default_settings for spec in SPECS) >= len(SPECS) / 2
    assert len({(spec.front, fault.kind) for spec in SPECS for fault in spec.faults}) == len(FRONTS) * 6


def test_the_oracle_is_python_without_ftkit():
    for spec in SPECS[:15]:
        compile(render.port(spec), "port", "exec")
        for replays in (False, True):
            code = compile(render.original(spec, replays=replays), "original", "exec")
            assert not [name for name in code.co_names if "ftkit" in name.lower() or name == "manager"]


def test_a_failure_shrinks_to_the_features_that_cause_it():
    def fails(spec):
        return spec.ema and "array" in spec.values and any(fault.kind == "kill" for fault in spec.faults)

    for spec in filter(fails, SPECS):
        small = shrink(spec, fails)
        assert (small.values, small.head, small.tail, len(small.faults)) == (("array",), (), (), 1)
        assert (small.front, small.optimizer, small.accumulate, small.join) == ("plain", "sgd", 1, "default")
    assert any(map(fails, SPECS))


@pytest.fixture(scope="module")
def all_ports():
    return ports()


def test_the_wrong_ports_break_each_rule(all_ports):
    wrong = [port for port in all_ports if port.mistake and not port.spec.noisy]
    assert len({port.source for port in wrong}) == len(wrong) >= 40
    assert {port.mistake.rule for port in wrong} == {*range(1, 8)}
    assert {port.spec.front for port in wrong} == set(FRONTS)
    assert not {port.source for port in wrong} & {port.source for port in all_ports if not port.mistake}
    for port in wrong:
        compile(port.source, port.name, "exec")


def test_the_score_does_not_count_an_inconclusive_or_crashed_check_as_a_find(all_ports):
    port = next(port for port in all_ports if port.name == "lightning-ema-before-the-update-noisy")
    results = [(0, ""), (1, "test optimizer.committed"), (1, "prepare the loader"), (1, ""), (2, ""), (3, "")]
    grades = [grade(port, Result(port.name, code, "", advice)) for code, advice in results]
    assert grades == ["MISSED", "found", "found, with other advice", *["NOT CHECKED"] * 2, "inconclusive"]
    lines = figures([(port, one) for one in grades])
    assert [" ".join(line[50:].split()[:3]) for line in lines[:4]] == ["1 of 6", "2 of 6", "0 of 0", "1 of 2"]


@pytest.mark.extended
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("spec", "right", "wrong", "kind"),
    [
        (Spec(ema=True, faults=(Fault("error", 5),)), 'manager.register_state({"ema": ema})', "", "ema"),
        (Spec(loader="shuffle", seeding="none"), "[:32]", "[:24]", "epochs"),
        (
            # A victim that returns in the first epoch would compute the right value by itself.
            Spec(head=("anneal",), faults=(Fault("kill", 6),)),
            'manager.register_state({"stats": stats})',
            "",
            "weights",
        ),
    ],
    ids=["a-value", "the-data", "after-an-absence"],
)
def test_the_judge_fails_a_wrong_script(spec, right, wrong, kind, etcd_url, tmp_path):
    verdict = judge(spec, tmp_path, etcd_url, render.port(spec).replace(right, wrong))
    assert (verdict.outcome, verdict.kind) == ("failed", kind), verdict
