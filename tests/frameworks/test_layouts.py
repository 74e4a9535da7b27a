"""Replicas with several ranks train the same model as plain torch, in every framework and layout."""

from __future__ import annotations

import signal

import pytest
import torch

from tests.frameworks import layouts_script

FULL, SHARDED = "FULL_STATE_DICT", "SHARDED_STATE_DICT"
CASES = [
    (framework, saved_as, 1)
    for framework in ("accelerate", "transformers", "lightning", "fabric")
    for saved_as in ("", FULL, SHARDED)
] + [("lightning", SHARDED, 2), ("fabric", FULL, 2)]
IN_CHECK = [("accelerate", SHARDED, 1), ("lightning", SHARDED, 1)]


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "case",
    [pytest.param(case, marks=() if case in IN_CHECK else pytest.mark.extended) for case in CASES],
    ids=lambda case: f"{case[0]}-{case[1].lower() or 'copies'}-{case[2]}",
)
@pytest.mark.usefixtures("changed_command")
def test_two_groups_of_two_ranks_survive_a_death_and_resume_their_own_checkpoint(
    cluster, etcd_url, tmp_path, case
):
    """One rank dies in the second step. A second job then resumes from the end of the first epoch."""
    model = layouts_script.Model()
    loss = layouts_script.plain(model)
    weights = torch.nn.utils.parameters_to_vector(model.parameters()).tolist()
    words = (*case, "--folder", tmp_path / "job")
    for resumes in (False, True):
        job = cluster(etcd_url, min_replicas=2, digest_every=2, lease_ttl=30)
        job.trainer = layouts_script.__file__
        job.env["FTKIT_JOB"] += f"-{resumes}"
        if resumes:  # these ranks would die in a training that starts over
            ranks = [
                r for n in "01" for r in job.start_ranks(f"trainer-{n}", *words, "--resume", "--die-at", 11)
            ]
        else:
            ranks, lost = (
                job.start_ranks("trainer-0", *words),
                job.start_ranks("trainer-1", *words, "--die-at", 5),
            )
            job.wait(lambda lost=lost: not any(rank.alive for rank in lost), "the death", ranks, 180)
            assert lost[1].process.returncode == -signal.SIGKILL, lost[1].stderr()
            ranks += job.start_ranks("trainer-1", *words)
        for found in job.wait_end(ranks, 180):
            assert found["weights"] == pytest.approx(weights, abs=1e-5)
            assert found["loss"] == pytest.approx(loss, abs=1e-5)
