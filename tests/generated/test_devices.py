"""Each feature trains on a GPU as under DDP, and costs what docs/gpus.md states. `-s` prints the costs."""

import subprocess
import sys
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

from tests.emulator.control import emulated
from tests.generated import costs, devices, render
from tests.generated.judge import Verdict
from tests.generated.spec import FRONTS, Fault, Spec, objection

LOOPS = {
    **{front: {"front": front} for front in FRONTS},
    **{f"{front} turns": {"front": front, "second_optimizer": "turns"} for front in FRONTS[:4]},
    **{f"{front} scaler": {"front": front, "scaler": True, "fused": True} for front in FRONTS},
    "plain steps": {"loader": "none", "pin_memory": False},
    "plain loader": {"loader": "ftkit"},
    "plain lanes": {"loader": "lanes"},
    "plain accumulation": {"accumulate": 2, "samples": 288, "clips": True, "scheduler": "step"},
    "plain together": {"second_optimizer": "together"},
    "plain state": {"ema": True, "values": ("large tensor",)},
    "plain batchnorm": {"buffers": "batchnorm"},
    "plain copies": {"ranks": 2, "samples": 288},
    **{f"{front} planned": {"front": front, "planned_batch": True} for front in FRONTS},
}


def passed(spec):
    return Verdict("equal", survived=tuple(fault.kind for fault in spec.faults), loaded_snapshot=True)


@pytest.mark.slow
def test_the_array_covers_every_pair():
    array = devices.array()
    assert len(devices.report({spec: passed(spec) for spec in array})) == 1
    *left, _ = devices.report({spec: passed(spec) for spec in array if spec.world == 2})
    assert len(left) == sum(map(devices.needs_four, devices.PAIRS)), "only the layouts may take four ranks"
    for spec in array:
        assert not objection(spec)
        compile(render.port(spec), "port", "exec")
        compile(render.original(spec, replays=True), "original", "exec")


def test_a_pair_counts_only_on_a_gpu_and_after_both_faults():
    spec = Spec(
        device="cuda", ema=True, checkpoint_every=3, faults=(Fault("kill", 1), Fault("total loss", 5))
    )
    assert (("device", "cuda"), ("ema", True)) in devices.covered_by(spec, passed(spec))
    assert not devices.covered_by(spec, replace(passed(spec), outcome="failed"))
    for other in (replace(spec, device="cpu"), replace(spec, faults=spec.faults[:1])):
        assert not devices.covered_by(other, passed(other))


@pytest.mark.gpu
@pytest.mark.extended
@pytest.mark.timeout(7200)
def test_each_feature_equals_plain_torch_on_gpus(tmp_path, capfd):
    script = Path(__file__).parents[2] / "scripts/generate.py"
    with capfd.disabled():  # The search takes long, so its progress is shown.
        subprocess.run(
            [sys.executable, script, "--pairs", "--device", "cuda", "--output", tmp_path], check=True
        )


@pytest.mark.gpu
@pytest.mark.extended
@pytest.mark.timeout(400)
@emulated
@pytest.mark.parametrize("name", LOOPS)
def test_a_steady_step_costs_no_more_than_ddps_apart_from_its_votes(name, tmp_path, etcd_url):
    spec = Spec(device="cuda", loader="sequential", samples=144, epochs=1, optimizer="adamw", pin_memory=True)
    spec = replace(spec, **LOOPS[name])
    ours, ddps = costs.measure(spec, tmp_path, etcd_url)
    print(f"\n{name}: {dict(ours)} with ftkit, {dict(ddps)} with DDP")
    votes = 2 if spec.second_optimizer == "turns" else 1
    flags = 8 if spec.front == "trainer" else 0  # Trainer finds unused parameters; see `unused.Usage`.
    loss = 8 if name == "trainer planned" else 0  # The logged loss is a sum over all planned batches.
    assert ours - ddps <= Counter({"waits": votes, "to host": 12 * votes + loss, "to device": flags})


@pytest.mark.gpu
@pytest.mark.extended
@pytest.mark.timeout(400)
@emulated
@pytest.mark.parametrize("name", [*FRONTS, *(f"{front} planned" for front in FRONTS), "plain batchnorm"])
def test_the_only_copy_of_a_model_waits_no_more_often_than_ddp(name, tmp_path, etcd_url):
    spec = Spec(device="cuda", loader="sequential", samples=144, epochs=1, optimizer="adamw", pin_memory=True)
    ours, ddps = costs.measure(replace(spec, replicas=1, **LOOPS[name]), tmp_path, etcd_url)
    print(f"\n{name}: {dict(ours)} with ftkit, {dict(ddps)} with DDP")
    assert ours["waits"] <= ddps["waits"]
