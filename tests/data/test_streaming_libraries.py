"""The streams of litdata and Mosaic are divided among several replicas of one host, and survive a kill."""

import json
import os
import subprocess
import sys
from itertools import chain
from pathlib import Path

import pytest
import torch

from tests.conftest import install_apart

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]

PACKAGES = (
    "litdata==0.2.78", "mosaicml-streaming==0.13.0", "torchvision==0.28.0", "boto3", "botocore", "jmespath",
    "s3transfer", "tifffile", "brotli", "python-snappy", "cramjam", "zstd", "catalogue", "pillow",
)  # fmt: skip


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    if not torch.__version__.startswith("2.13."):
        pytest.skip("this torchvision goes with torch 2.13")
    return install_apart(tmp_path_factory.mktemp("packages"), *PACKAGES)


@pytest.mark.parametrize(
    ("library", "way", "ranks"),
    [
        ("litdata", "plain", 2),
        ("litdata", "lanes", 1),
        ("litdata", "lightning", 1),
        ("streaming", "plain", 2),
        ("streaming", "lightning", 1),
    ],
)
def test_each_epoch_has_each_sample_once_in_a_new_order(
    packages, tmp_path, etcd_url, job, library, way, ranks
):
    code, epochs = train(packages, tmp_path, etcd_url, job, library, way, ranks)
    assert code == 0
    assert [*map(sorted, epochs)] == [[*range(512)]] * 3
    assert len({*map(tuple, epochs)}) == 3


def test_the_order_check_stops_a_joiner_whose_counters_are_not_restored(packages, tmp_path, etcd_url, job):
    """The survivor's batch shrinks, so its loops are shorter than the passes over the data."""
    _, epochs = train(packages, tmp_path, etcd_url, job, "litdata", "unrestored", 1)
    samples = [*chain.from_iterable(epochs)]
    assert sorted(samples[:512]) == sorted(samples[512:1024]) == [*range(512)]
    assert len({*samples[1024:]}) == len(samples) - 1024
    assert "yields other batches" in (tmp_path / "stopped").read_text()


def train(packages, tmp_path, etcd_url, job, library, way, ranks):
    """Run the job, and return the launcher's exit code and the samples of each epoch."""
    env = os.environ | {"PYTHONPATH": packages, "OMP_NUM_THREADS": "1"}
    script = [Path(__file__).with_name("streaming_script.py"), tmp_path, library]
    subprocess.run([sys.executable, *script, "write"], env=env, check=True)
    launch = f"-m ftkit launch --groups 2 --nproc-per-group {ranks} --etcd {etcd_url} --job {job} --"
    ran = subprocess.run([sys.executable, *launch.split(), *script, way], env=env, cwd=tmp_path, check=False)
    assert (tmp_path / "killed").exists()
    rows = sorted(map(json.loads, (tmp_path / "trained").read_text().splitlines()))
    return ran.returncode, [[x for _, at, ids in rows if at == epoch for x in ids] for epoch in range(3)]
