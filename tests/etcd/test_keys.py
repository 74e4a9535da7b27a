"""Tests of the content and size of a job's etcd keys."""

from __future__ import annotations

import pytest

from ftkit.core.model import JobConfig
from ftkit.etcd.keys import JobKeys, decode, timeline_kept


@pytest.mark.parametrize(("num", "kept"), [(3, 1000), (1_000, 1000), (10_000, 106), (10**6, 10)])
def test_the_history_of_a_large_job_does_not_fill_etcd(num: int, kept: int):
    """A thousand copies of a quorum of ten thousand members would be a third of etcd's default quota."""
    assert timeline_kept(63 * num) == kept


def test_unknown_fields_of_a_newer_release_are_ignored():
    keys = JobKeys("j")
    assert decode("members", keys.members + "a", b'{"replica_id":"a","incarnation":"i","new":1}')
    assert decode("epoch", keys.quorum, b"nonsense") is None
    assert JobConfig().schema == 1
