"""A join reads large frozen weights only once while the job waits, and they still arrive right."""

from __future__ import annotations

import json
import re

import pytest

pytestmark = pytest.mark.slow

TRAINER = """
import json, logging, sys, time, torch, xxhash, ftkit
from ftkit.runtime.quorum.quorums import Quorums
from ftkit.runtime.state import digest, registry

logging.getLogger("ftkit.runtime.joining").setLevel(logging.INFO)
logging.getLogger("ftkit.runtime.joining").addHandler(logging.StreamHandler())
digest._LARGE_TOTAL, case = 0, sys.argv[-1]
torch.manual_seed(case == "lacks")
model = torch.nn.Linear(2, 2)
model.base = torch.nn.Parameter(torch.randn(1 << 23), requires_grad=False)

def say(**row):
    print("ROW", json.dumps(row), file=sys.stderr, flush=True)

def watched(parameters, optimizers, exempt):
    say(read=model.base not in exempt)
    return digest.digest(parameters, optimizers, exempt)

def meet(self, can_resume, meet=Quorums._meet):
    if case == "writes late" and self.rank.version.step:
        model.base.data[[5, 6]] = model.base.data[[6, 5]]  # Neither a sum nor torch's counter shows this.
    meet(self, can_resume)

def load(state):
    if case == "loads wrongly" and manager._engine.step.rank.phase.name == "HEALING" and not failed:
        failed.append(True)
        model.base.data = model.base.data.clone()
        model.base.data[-1] += 1

registry.digest, Quorums._meet, failed = watched, meet, []
with ftkit.Manager() as manager:
    wrapped, optimizer = ftkit.prepare(manager, model, torch.optim.SGD([model.weight, model.bias]))
    manager.register_state_dict_fn("zz", load, dict)
    for step in manager.steps(10**6):
        if case == "flips" and step == 3:
            model.base.data[-1] += 1
        optimizer.zero_grad()
        wrapped(torch.rand(2) + ord(manager.replica_id[0]) / 100).sum().backward()
        optimizer.step()
        if optimizer.committed:
            base = xxhash.xxh3_64_hexdigest(model.base.detach().numpy())
            say(members=manager.num_participants(), base=base)
        time.sleep(0.1)
"""


def rows(trainer):
    return [json.loads(row) for row in re.findall(r"ROW (.*)\n", trainer.stderr())]


def hashes(trainer, members):
    return [row["base"] for row in rows(trainer) if row.get("members") == members]


@pytest.fixture
def join(cluster, etcd_url):
    """Let two members train, and a third join. The periodic comparison does not reach the last element."""

    def join(*cases):
        c = cluster(etcd_url, lease_ttl=20, expected_replicas=2, digest_every=100_000, rehearse=False)
        c.train_with(TRAINER)
        old = [c.start(name, case) for name, case in zip("ab", cases, strict=False)]
        c.wait(lambda: all(len(hashes(one, 2)) > 5 for one in old), "the job to train", old)
        before = [len(rows(one)) for one in old]
        trainers = [*old, c.start("c", cases[2])]
        c.wait(lambda: all(len(hashes(one, 3)) > 3 for one in trainers), "the join", trainers)
        assert len({hashes(one, 3)[3] for one in trainers}) == 1
        reads = [
            [row["read"] for row in rows(one)[at:] if "read" in row]
            for one, at in zip(old, before, strict=True)
        ]
        return trainers, reads

    return join


@pytest.mark.parametrize("case", ["writes late", pytest.param("lacks", marks=pytest.mark.extended)])
@pytest.mark.usefixtures("changed_command")
def test_no_digest_of_a_join_reads_the_frozen_weights(join, case):
    old = case if case == "writes late" else "plain"
    (first, _, joiner), reads = join(old, old, "lacks" if case == "lacks" else "plain")
    assert reads == [[False, False]] * 2, "the comparison before the heal, and the vote after it"
    assert len({hashes(one, 3)[0] for one in (first, joiner)}) == 1
    assert (hashes(first, 2)[-1] != hashes(first, 3)[0]) == (case == "writes late")


@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_a_source_whose_frozen_weights_have_diverged_is_noticed_before_it_serves(join):
    (first, second, joiner), _ = join("plain", "flips", "plain")
    assert hashes(second, 2)[-1] != hashes(first, 2)[-1] == hashes(joiner, 3)[0] == hashes(second, 3)[0]


@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_weights_that_the_joiner_replaces_while_it_loads_are_compared_after_its_first_update(join):
    (first, _, joiner), _ = join("plain", "plain", "loads wrongly")
    assert hashes(joiner, 3)[0] != hashes(first, 3)[0] == hashes(joiner, 3)[1]
