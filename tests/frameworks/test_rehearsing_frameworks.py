"""A framework's replica rehearses too, and then continues with the counters and the epoch of its peers."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.runtime.cluster import Cluster
from tests.support.rehearsing import SCRIPT, rehearse_and_join


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "loop",
    ["lightning", "fabric", "accelerate", "hugging_face", pytest.param("manual", marks=pytest.mark.extended)],
)
@pytest.mark.usefixtures("changed_command")
def test_the_job_trains_on_during_a_slow_first_step(
    cluster: Callable[..., Cluster], etcd_url: str, loop: str
) -> None:
    job = cluster(etcd_url, lease_ttl=10, expected_replicas=1, digest_every=1)
    job.trainer = SCRIPT
    rehearse_and_join(job, loop)
