"""Tests of the records by which a worker of Ray decides to retire."""

import subprocess
import sys

import pytest

from ftkit.config import child_environment
from ftkit.core.model import JobConfig
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.keys import JobKeys, encode
from ftkit.etcd.strikes import add_strike, can_spare


def test_faults_count_per_place_and_the_last_replicas_are_never_spared(etcd_url, job):
    """If all workers retired, Ray would report the success of a job that has not finished."""
    keys = JobKeys(job)
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        assert [add_strike(etcd, keys, place) for place in ("h10", "h1", "h1")] == [1, 1, 2]
        assert not can_spare(etcd, keys, "a")
        etcd.put(keys.config, encode(JobConfig(min_replicas=2)))
        for name in "abc":
            etcd.put(keys.member_of(name), b"")
        assert not can_spare(etcd, keys, "a")
        etcd.delete(keys.member_of("a"))
        assert can_spare(etcd, keys, "a")
        etcd.delete(keys.member_of("b"))
        assert not can_spare(etcd, keys, "b")


@pytest.mark.slow
def test_the_program_retires_a_replica_at_its_limit(etcd_url, job):
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        etcd.put(JobKeys(job).config, encode(JobConfig(min_replicas=1)))
        etcd.put(JobKeys(job).member_of("b"), b"")
    command = [sys.executable, "-m", "ftkit.etcd.strikes", "2"]
    variables = child_environment(etcd=etcd_url, job=job, replica_id="a")
    assert [subprocess.call(command, env=variables) for _ in range(2)] == [1, 0]
