"""The ranks of a real group train on their own shares as under DDP, and divide only common data."""

from pathlib import Path

import pytest

from tests.data import division_script as script
from tests.runtime.conftest import cluster

__all__ = ["cluster"]

pytestmark = pytest.mark.slow


def samples(row):
    return [sample for batch, _ in row["steps"] for sample in batch]


@pytest.mark.timeout(300)
def test_one_group_trains_each_sample_once_with_any_loader_through_failures_and_resumes(cluster, etcd_url):
    job = cluster(etcd_url)
    job.train_with(
        f"import sys; sys.path.insert(0, {str(Path(__file__).parents[2])!r})\n"
        f"from {script.__name__} import main; main()"
    )
    ranks = job.start_ranks("trainer-0")
    job.wait_end(ranks, timeout=280)
    found = {pair[0].get("name"): pair for pair in zip(*(rank.rows() for rank in ranks), strict=True)}
    assert {name for name, rows in found.items() if "error" in rows[0]} == script.UNKNOWN.keys()
    for name in script.UNKNOWN:
        assert all("Pass divided=True" in row["error"] for row in found[name])
    assert [name for name in script.SHARES for row in found[name] if samples(row) != row["plain"]] == []
    for name in script.SHARES | script.COMMON:
        first, second = found[name]
        trained = samples(first) + samples(second)
        assert sum(gradient for _, gradient in first["steps"]) == sum(trained) + len(trained), name
        assert first["length"] == second["length"] in (None, 9 if name == "uneven" else 6), name
        assert f"{'the script' if name in script.SHARES else 'ftkit'} divides the loader" in first["log"]
        assert ("a whole pass" in first["log"]) == (name == "common stream"), name
        for words in ("twice", "other batches", "could not check", "changed"):
            assert words not in first["log"] + second["log"], name
        if name in script.COMMON:
            assert sorted(trained) == sorted([*range(script.SIZE)] * script.EPOCHS), name
    assert "already divided its Tensor" in found["ftkit's loader"][0]["refusal"]
    assert "an epoch has 6 steps" in found["sampler"][0]["log"]
    assert (
        "covered 36 batches, but the script's own 2 loaders would yield 72" in found["late shares"][0]["log"]
    )


def test_several_replicas_refuse_shares_by_name(cluster, etcd_url):
    job = cluster(etcd_url, expected_replicas=2, join_timeout=0.1)
    job.train_with(
        "import os, torch, ftkit\n"
        "class Half(list): pass\n"
        "sampler = Half(range(int(os.environ['RANK']), 16, 2))\n"
        "loader = torch.utils.data.DataLoader(range(16), 2, sampler=sampler)\n"
        "next(iter(ftkit.prepare(ftkit.Manager(), torch.nn.Linear(1, 1), loader)[1]))\n"
    )
    ranks = job.start_ranks("trainer-0")
    job.wait(lambda: not any(rank.alive for rank in ranks), "the refusal")
    assert "already divided the loader 'data0' (range, Half)" in ranks[0].stderr() + ranks[1].stderr()
    assert all(rank.process.returncode for rank in ranks)
