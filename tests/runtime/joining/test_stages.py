"""All ranks of a joiner measure the job, reach one conclusion, and follow it."""

from __future__ import annotations

import re
import time

import pytest

from ftkit.config import Settings
from ftkit.errors import ConfigError
from tests.support.rehearsing import SCRIPT, is_undisturbed, rows

BIASED = """
import logging, runpy, sys
from ftkit.core import join_plan

join_plan.NOTICEABLE_S = {least_s}  # This outweighs whatever the machine's load does to the measurements.
logger = logging.getLogger("ftkit.runtime.joining")
logger.setLevel(logging.INFO)
logger.addHandler(logging.StreamHandler())
sys.path.insert(0, "{script.parent}")
runpy.run_path("{script}", run_name="__main__")
"""


@pytest.mark.slow
@pytest.mark.parametrize(("loop", "pays"), [("sharded", False), ("prepared", True)])
@pytest.mark.usefixtures("changed_command")
def test_all_ranks_follow_one_estimate_that_knows_the_first_step(cluster, etcd_url, loop, pays):
    c = cluster(etcd_url, lease_ttl=10, expected_replicas=1, digest_every=1, timeout=600, rehearse="")
    c.train_with(BIASED.format(least_s=-1e6 if pays else 1e6, script=SCRIPT))
    old = c.start_ranks("trainer-0", "--loop", loop, "--waits")
    c.wait(lambda: all(rows(rank, "backward") for rank in old), "the first backward pass", old)
    time.sleep(2)  # The members compile.
    (c.folder / "go").touch()
    c.wait(lambda: len(old[0].commits()) > 10, "the job to train", old)
    new = c.start_ranks("trainer-1", "--loop", loop)
    c.wait_together([old[0], new[0]])
    (conclusion,) = {re.findall(r"joining through .*", rank.stderr())[0] for rank in new}
    step_s, warm_up_s = map(float, re.search(r"takes (\S+) s, a first step (\S+) s", conclusion).groups())
    assert step_s + warm_up_s > 1.9
    assert ("a rehearsal" in conclusion) == bool(new[0].events("copied_ahead")) == pays
    assert [bool(rank.events("rehearsed")) for rank in new] == [pays, pays]
    assert all(map(is_undisturbed, old + new))


def test_a_rehearsal_cannot_be_forced_without_the_copy():
    with pytest.raises(ConfigError, match=r"rehearse .* needs the early copy"):
        Settings.resolve({}, copy_ahead=False, rehearse=True)


@pytest.mark.slow
def test_a_joiner_rehearses_if_a_member_has_compiled_however_quickly(cluster, etcd_url):
    """The member's host may have had a warm cache. The estimate alone would choose a plain heal here."""
    c = cluster(etcd_url, lease_ttl=10, expected_replicas=1, timeout=600, rehearse="")
    c.train_with(BIASED.format(least_s=1e6, script=SCRIPT))
    old = c.start("trainer-0", "--loop", "compiled")
    c.wait(lambda: old.commits(), "the job to train", [old])
    new = c.start("trainer-1", "--loop", "compiled")
    c.wait_together([old, new])
    assert new.events("rehearsed")


COLD_CACHE = """
import os, sys, time, torch, ftkit
from ftkit.core import join_plan

join_plan.NOTICEABLE_S = 1e6
model = torch.nn.Linear(2, 2)
with ftkit.Manager() as manager:
    wrapped, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters()))
    for step in manager.steps(10**6):
        loss = wrapped(torch.rand(2)).sum()
        print(f"counts={manager.iteration_counts()}", file=sys.stderr)
        while "--cold" in sys.argv and not os.path.exists(sys.argv[2]):
            time.sleep(0.1)
        loss.backward()
        optimizer.step()
        print(f"committed={optimizer.committed} members={manager.num_participants()}", file=sys.stderr)
        time.sleep(0.1)
"""


@pytest.mark.extended
@pytest.mark.parametrize("name", ["trainer-1", "another"])
@pytest.mark.usefixtures("changed_command")
def test_a_replica_that_has_hung_in_its_first_step_rehearses_at_its_next_start(cluster, etcd_url, name):
    """No member shows that a new host is slow, so each start would stall the job and be killed."""
    c = cluster(etcd_url, lease_ttl=10, expected_replicas=1, timeout=4, hang_grace=1, rehearse="")
    c.train_with(COLD_CACHE)
    old = c.start("trainer-0")
    c.wait(lambda: old.stderr().count("committed=True") > 5, "the job to train", [old])
    first = c.start("trainer-1", "--cold")
    c.wait(lambda: not first.alive, "the kill", [old])
    assert "counts=True" in first.stderr()
    second = c.start(name, "--cold")
    c.wait(lambda: "counts=False" in second.stderr(), "the rehearsal", [old, second])
    enough = old.stderr().count("committed=True") + 60  # These steps outlast `timeout` and `hang_grace`.
    c.wait(lambda: old.stderr().count("committed=True") > enough, "further steps", [old, second])
    c.until.touch()
    c.wait(lambda: "committed=True members=2" in second.stderr(), "the join", [old, second])


UNFREEZING = """
import sys, time, torch, ftkit
model = torch.nn.Linear(2, 2)
model.bias.requires_grad = False
optimizer = torch.optim.Adam(model.parameters())
with ftkit.Manager() as manager:
    wrapped, optimizer = ftkit.prepare(manager, model, optimizer)
    for step in manager.steps(10**6):
        if step == 2:
            model.bias.requires_grad = True
        optimizer.zero_grad()
        wrapped(torch.rand(2)).sum().backward()
        optimizer.step()
        if optimizer.committed:
            print(f"members={manager.num_participants()} trained={model.bias.requires_grad}", file=sys.stderr)
        time.sleep(0.02)
"""


@pytest.mark.slow
def test_a_resume_keeps_an_unfrozen_layer_if_the_last_writer_had_copied_ahead(cluster, etcd_url, tmp_path):
    """A checkpoint records its writer's setup. If that were the copy, the script would look edited."""
    settings = {"checkpoint_dir": str(tmp_path / "saved"), "copy_ahead": True, "handle_sigterm": True}
    c = cluster(etcd_url, lease_ttl=10, expected_replicas=1, **settings)
    c.train_with(UNFREEZING)

    def wait(trainer, text):
        c.wait(lambda: text in trainer.stderr(), text, [trainer])

    def stop(trainer):
        trainer.process.terminate()
        assert trainer.process.wait(60) == 0, trainer.stderr()

    old = c.start("trainer-0")
    wait(old, "trained=True")
    new = c.start("trainer-1")
    wait(new, "members=2")
    stop(old)
    wait(new, "members=1")
    stop(new)
    resumed = c.start("trainer-2")
    wait(resumed, "trained=")
    assert "trained=False" not in resumed.stderr()
