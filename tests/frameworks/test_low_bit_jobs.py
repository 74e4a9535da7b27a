"""Jobs with quantized models and low-bit optimizers survive a kill and a total loss."""

from pathlib import Path

import pytest


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("loop", "kind"),
    [
        ("own_functions", "4-bit"),
        pytest.param("fsdp", "torchao 8-bit", marks=pytest.mark.extended),
        pytest.param("accelerate", "8-bit", marks=pytest.mark.extended),
        pytest.param("lightning", "4-bit", marks=pytest.mark.extended),
        pytest.param("lightning", "torchao 8-bit", marks=pytest.mark.extended),
    ],
)
def test_the_job_equals_plain_torch(cluster, etcd_url, tmp_path, loop, kind):
    c = cluster(etcd_url, min_replicas=2, lease_ttl=30, checkpoint_dir=tmp_path / "saved", checkpoint_every=5)
    c.trainer = Path(__file__).with_name("low_bit_script.py")

    def start(life, *numbers):
        (tmp_path / "life").write_text(life)
        begin = c.start_ranks if loop == "fsdp" else lambda *words: [c.start(*words)]
        return [rank for number in numbers for rank in begin(f"trainer-{number}", loop, kind)]

    def wait_for_kill(ranks):
        c.wait(lambda: not any(rank.alive for rank in ranks), "the kill", timeout=120)
        assert ranks[-1].process.returncode == -9 or loop == "fsdp", ranks[-1].stderr()

    survivor = start("first", 0)
    wait_for_kill(start("first", 1))
    wait_for_kill(survivor + start("second", 1))
    last = start("last", 0, 1)
    assert max(row["error"] for row in c.wait_end(last, timeout=120)) < 1e-5
    assert "resumed at step 5" in last[0].stderr()


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "loop",
    [
        pytest.param("prepare", marks=pytest.mark.slow),
        *(pytest.param(loop, marks=pytest.mark.extended) for loop in ("accelerate", "lightning", "trainer")),
    ],
)
def test_a_replica_returns_although_the_optimizer_rounds_at_random(cluster, etcd_url, loop):
    """A replica whose weights differed in two comparisons would exit for good."""
    c = cluster(etcd_url, min_replicas=2, lease_ttl=30, digest_every=1)
    c.trainer = Path(__file__).with_name("rounding_script.py")
    survivor, victim = (c.start(f"trainer-{number}", loop) for number in range(2))
    c.wait(lambda: not victim.alive, "the kill", timeout=180)
    assert victim.process.returncode == -9, victim.stderr()
    first, second = c.wait_end([survivor, c.start("trainer-1", loop)], timeout=180)
    assert first["steps"] == second["steps"] == 8
    assert first["weights"] == second["weights"]
    assert "tensors that differ" not in survivor.stderr()
