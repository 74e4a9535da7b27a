"""The members of a new quorum exchange few messages, and their buckets overlap from its first step on."""

from __future__ import annotations

import json
import re

import pytest

TRAINER = """
import json, sys, time, torch, ftkit
from ftkit.groups.ballots import BallotBox
from ftkit.runtime.step.size_check import SizeCheck
from threading import current_thread, main_thread

def vote(self, *arguments, vote=BallotBox._vote):
    votes.append(current_thread() is main_thread())
    return vote(self, *arguments)

def admits(self, call, admits=SizeCheck.admits):
    started.append(admits(self, call))
    return started[-1]

BallotBox._vote, SizeCheck.admits, votes, started = vote, admits, [], []
model = torch.nn.Sequential(*(torch.nn.Linear(600, 600) for _ in range(3)))
with ftkit.Manager() as manager:
    wrapped = ftkit.DistributedDataParallel(manager, model, bucket_cap_mb=1)
    optimizer = ftkit.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.0))  # NaN adds a vote.
    manager.register_state_dict_fn("model", model.load_state_dict, model.state_dict)
    for batch in ftkit.DataLoader(manager, range(10**6), 1, shuffle=False):
        optimizer.zero_grad()
        wrapped(torch.rand(600)).sum().backward()
        optimizer.step()
        if optimizer.committed:
            print("ROW", json.dumps([manager.num_participants(), sum(votes), started]), file=sys.stderr)
        votes.clear(), started.clear()
        time.sleep(0.1)
"""


def rows(trainer, members):
    found = map(json.loads, re.findall(r"ROW (.*)\n", trainer.stderr()))
    return [row[1:] for row in found if row[0] == members]


@pytest.mark.slow
def test_a_join_takes_four_more_votes_and_no_change_holds_a_bucket_back(cluster, etcd_url):
    """They are the greeting, the comparison, the end of the heal, and the opening of the first step."""
    c = cluster(etcd_url, lease_ttl=20, expected_replicas=2, rehearse=False)
    c.train_with(TRAINER)
    a, b = c.start("a"), c.start("b")
    c.wait(lambda: len(rows(a, 2)) > 8, "the job to train", [a, b])
    joiner = c.start("c")
    c.wait(lambda: len(rows(a, 3)) > 8, "the join", [a, b, joiner])
    b.process.kill()
    c.wait(lambda: len(rows(joiner, 2)) > 3, "the survivors to train", [a, joiner])
    assert rows(a, 3)[0][0] == min(votes for votes, _ in rows(a, 3)) + 4
    for _, started in (*rows(a, 3), *rows(joiner, 3), *rows(joiner, 2)):
        assert len(started) > 1
        assert all(started)
