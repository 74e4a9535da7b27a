"""Replicas of each recent release and of this checkout meet in one job and one etcd."""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path
from subprocess import PIPE

import pytest
import torch
from torch.distributed import TCPStore

from ftkit.core.protocol import SCHEMA
from ftkit.etcd.client import Etcd, EtcdSettings
from tests.support.gloo_members import make_groups, member_of, size_of, state

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

ROOT = Path(__file__).resolve().parents[2]
RELEASES = {
    "e9cf8c2": 1,
    "9f824d5": 2,
    "bb7f926": 3,
    "ed0db5e": 4,
    "c038b4f": 5,
    "69c09069": 5,
    "8be1f649": 5,
    "0c7ce78b": 6,
    "3f460cdc": 6,
    "62e865c2": 6,
}
"""The releases that are tested, with their protocol versions."""
*OLDER, LAST = RELEASES
NEXT = "next"
"""A release that is this checkout with a higher revision of the protocol, whose greeting is longer."""
NEXT_CHANGES = {
    "core/protocol.py": "PROTOCOL = PROTOCOL._replace(revision=PROTOCOL.revision + 1)",
    "runtime/quorum/quorums.py": """
def _adopt_protocol(self, offer, adopt=Quorums._adopt_protocol):
    adopt(self, offer)
    rank, kind, is_new = self.rank, type(self.rank), self.revision == PROTOCOL.revision
    rank.greeting = lambda: [7] * is_new + kind.greeting(rank)
    rank.met = lambda numbers: kind.met(rank, numbers[is_new:])
Quorums._adopt_protocol = _adopt_protocol
""",
}

TRAINER = """
import json, os, time, ftkit
with ftkit.Manager() as manager:
    if os.path.exists("checkpoint.json"):
        manager.load_state_dict(json.load(open("checkpoint.json")))
    while True:
        manager.start_step()
        assert manager.should_commit()
        manager.finish_step()
        with open("checkpoint.tmp", "w") as file:
            json.dump(manager.state_dict(), file)
        os.replace("checkpoint.tmp", "checkpoint.json")
        print(manager.current_step(), ftkit.__file__, flush=True)
        time.sleep(0.05)
"""


AVERAGING = """
import time, torch, ftkit
model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
optimizer = torch.optim.Adam(model.parameters())
with ftkit.Manager(state={"model": model, "optimizer": optimizer}, digest_every=2) as manager:
    replica, steps = ftkit.DistributedDataParallel(manager, model), ftkit.Optimizer(manager, optimizer)
    for batch in ftkit.DataLoader(manager, torch.arange(64.0).view(32, 2), 4):
        steps.zero_grad()
        replica(batch).pow(3).mean().backward()
        steps.step()
        loss = manager.average_metrics({"loss": float(batch.sum())})
        print(manager.current_step(), manager.num_participants(), model[0].weight.tolist(), loss, flush=True)
        time.sleep(0.02)
"""


WITH_EPOCHS = """
import json, os, time, torch, ftkit
from torch.utils.data import DataLoader, DistributedSampler
torch.manual_seed(0)
model = torch.nn.Embedding(48, 2).double()
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
sampler = DistributedSampler(range(48), 1, 0)
loader = DataLoader(range(48), 2, sampler=sampler)
with ftkit.Manager(checkpoint_dir="saved", checkpoint_every=10, digest_every=3) as manager:
    wrapped, optimizer, loader, scheduler = ftkit.prepare(manager, model, optimizer, loader, scheduler)
    for epoch in manager.epochs(10**6):
        sampler.set_epoch(epoch)
        for batch in loader:
            optimizer.zero_grad()
            wrapped(batch).cos().mean().backward()
            optimizer.step()
            if optimizer.committed:
                used = model.weight.grad[:, 0].nonzero().flatten().tolist()
                line = [manager.current_step(), manager.num_participants(), epoch, used]
                with open(os.environ["FTKIT_REPLICA_ID"], "a") as log:
                    print(json.dumps([*line, model.weight.norm().item()]), file=log)
            time.sleep(0.05)
        scheduler.step()
"""


PLANNED = """
import os, time, torch, ftkit
from torch import nn
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 8), nn.Dropout(0.5), nn.Linear(8, 1)).double()
parts = model, torch.optim.SGD(model.parameters(), 0.01, 0.9)
loader = torch.utils.data.DataLoader(torch.randn(48, 4).double(), 2, shuffle=True)
name = os.environ["FTKIT_REPLICA_ID"]
job = os.environ["FTKIT_JOB"] + "-alone" * (name == "alone")
with ftkit.Manager(job=job, planned_batch=True, expected_replicas=2, join_timeout=0.1) as manager:
    wrapped, optimizer, loader = ftkit.prepare(manager, *parts, loader)
    for epoch in manager.epochs(10**6):
        for batch in loader:
            optimizer.zero_grad()
            for x in ftkit.parts(batch):
                (wrapped(x) - x[:, :1]).square().mean().backward()
            optimizer.step()
            if optimizer.committed:
                norm = model[0].weight.norm().item()
                print(manager.current_step(), manager.num_participants(), norm, flush=True)
            time.sleep(0.05 * (name != "alone"))
"""


@pytest.fixture
def release(request, tmp_path):
    """Return a folder with the code of the release, which is named after its commit."""
    folder = tmp_path / request.param
    folder.mkdir()
    if folder.name == NEXT:
        for package in ("ftkit", "transport"):
            shutil.copytree(ROOT / package, folder / package)
        for name, change in NEXT_CHANGES.items():
            with (folder / "ftkit" / name).open("a") as file:
                print(change, file=file)
        return folder
    command = ["git", "archive", folder.name, "ftkit", "transport"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True)
    if archive.returncode:
        pytest.skip(f"this checkout does not have the history with {folder.name}")
    subprocess.run(["tar", "x"], cwd=folder, input=archive.stdout, check=True)
    return folder


@pytest.fixture
def start(tmp_path, etcd_url, job, fork_server):
    with contextlib.ExitStack() as stack:

        def start(name, code, script=TRAINER, token="the token of this test"):
            env = {
                "FTKIT_ETCD": etcd_url,
                "FTKIT_JOB": job,
                "FTKIT_REPLICA_ID": name,
                "FTKIT_LEASE_TTL": "20",
                "FTKIT_TOKEN": token,
            }
            if code != ROOT:  # The fork server has imported this checkout, and starts no other release.
                env["PYTHONPATH"] = str(code)
            process = subprocess.Popen(
                [sys.executable, "-c", script],
                cwd=tmp_path,
                env={**os.environ, **env},
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
                pipesize=1 << 20,  # A replica keeps printing while the test waits for another to start.
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield start


@pytest.mark.parametrize(
    "release", [*(pytest.param(r, marks=pytest.mark.extended) for r in OLDER), LAST, NEXT], indirect=True
)
def test_a_job_of_a_release_can_be_upgraded(release, start):
    """A change that breaks a mixed job must raise `SCHEMA`, so that such a job is refused instead."""
    if RELEASES.get(release.name, SCHEMA) == SCHEMA:
        upgrade_one_replica_at_a_time(release, start)
    else:
        upgrade_with_a_full_restart(release, start)


def upgrade_one_replica_at_a_time(release, start):
    old = start("a", release, AVERAGING)
    assert old.stdout.readline(), old.stderr.read()
    new = start("b", ROOT, AVERAGING)
    together = [new.stdout.readline() for _ in range(20)]
    assert {tuple(line.split()[1:2]) for line in together} == {("2",)}
    old.terminate()
    assert "".join(together) in old.stdout.read()
    assert old.wait() == 0, old.stderr.read()
    assert any(line.split()[1] == "1" for line in new.stdout), new.stderr.read()


@pytest.mark.extended
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "release", [*(r for r, schema in RELEASES.items() if schema == SCHEMA), NEXT], indirect=True
)
def test_a_job_that_is_upgraded_one_replica_at_a_time_trains_as_with_plain_torch(release, start, tmp_path):
    """Each release heals from the other, and from both at once. They also write one checkpoint together."""
    running = {}

    def steps_of(name):
        return [json.loads(line) for line in (tmp_path / name).read_text().split("\n")[:-1]]

    def add(name, code):
        (tmp_path / name).touch()
        running[name] = start(name, code, WITH_EPOCHS)
        while sum(members == len(running) for _, members, *_ in steps_of(name)) < 20:
            for process in running.values():
                assert process.poll() is None, process.stderr.read()
            time.sleep(0.2)

    def stop(*names):
        for name in names:
            running[name].terminate()
        for process in map(running.pop, names):
            errors = process.stderr.read()
            assert process.wait() == 0, errors
            assert not re.search("diverged|is replaced|could not (?!check)|Traceback", errors), errors
            assert "takes its weights and hyperparameters, although" not in errors

    add("a", release)
    add("b", release)
    stop("a")
    add("c", ROOT)
    add("d", ROOT)
    stop("b")
    add("e", release)  # The user takes one replica back.
    stop("c", "d", "e")
    add("f", ROOT)
    stop("f")

    steps = {}
    for step, _, *result in (line for name in "abcdef" for line in steps_of(name)):
        assert steps.setdefault(step, result) == result
    assert sorted(steps) == list(range(1, len(steps) + 1))
    torch.manual_seed(0)
    model = torch.nn.Embedding(48, 2).double()
    optimizer, samples = torch.optim.AdamW(model.parameters()), {}
    for _, (epoch, used, norm) in sorted(steps.items()):
        samples.setdefault(epoch, []).extend(used)
        optimizer.param_groups[0]["lr"] = 1e-3 * 0.99**epoch
        optimizer.zero_grad()
        model(torch.tensor(used)).cos().mean().backward()
        optimizer.step()
        assert model.weight.norm().item() == pytest.approx(norm, rel=1e-9)
    assert all(sorted(samples[epoch]) == list(range(48)) for epoch in range(max(samples)))


@pytest.mark.parametrize(
    "release", [pytest.param("3f460cdc", marks=pytest.mark.extended), LAST], indirect=True
)
def test_a_planned_batch_keeps_its_weights_through_an_upgrade_of_one_replica_at_a_time(release, start):
    """The release trains alone, then beside this checkout, which goes on alone. The model has dropout."""

    def read_until(process, members):
        """Return the norm of the weights after each step, until that many members have made 15 steps."""
        norms, count = {}, 0
        while count < 15:
            line = process.stdout.readline()
            assert line, process.stderr.read()
            step, present, norm = line.split()
            norms[int(step)] = float(norm)
            count += int(present) == members
        return norms

    old = start("a", release, PLANNED)
    read_until(old, 1)
    new = start("b", ROOT, PLANNED)
    found = read_until(new, 2)
    old.terminate()
    assert old.wait() == 0, old.stderr.read()
    found |= read_until(new, 1)
    new.kill()
    undisturbed, expected = start("alone", release, PLANNED), {}
    while len(expected) < max(found):
        expected |= read_until(undisturbed, 1)
    assert found == pytest.approx({step: expected[step] for step in found}, rel=1e-9)


@pytest.mark.parametrize("release", ["0c7ce78b"], indirect=True)
@pytest.mark.parametrize("is_job_planned", [pytest.param(False, marks=pytest.mark.extended), True])
def test_a_job_never_mixes_replicas_with_and_without_planned_batch(release, start, is_job_planned):
    """The release does not know the setting, and nothing else differs, not even `max_replicas`."""
    plain = WITH_EPOCHS.replace('checkpoint_dir="saved", checkpoint_every=10', "max_replicas=1")
    plain = plain.replace("time.sleep(0.05)", "time.sleep(0.2); print(flush=True)")
    planned = plain.replace("max_replicas=1", "max_replicas=1, planned_batch=True")
    first = start("a", ROOT, planned) if is_job_planned else start("a", release, plain)
    assert first.stdout.readline(), first.stderr.read()
    refusals = {False: [(ROOT, planned, "planned_batch is set here but not in the job")]}
    refusals[True] = [(release, plain, "a later release"), (ROOT, plain, "planned_batch is set in the job")]
    for code, script, words in refusals[is_job_planned]:
        _, error = (newcomer := start("b", code, script)).communicate()
        assert (newcomer.returncode, words in error) == (2, True), error
    assert first.poll() is None


@pytest.mark.parametrize("release", [LAST], indirect=True)
def test_a_job_whose_token_is_in_etcd_needs_a_full_restart_which_removes_it(release, start, etcd_url, job):
    old = start("a", release, token="")
    assert old.stdout.readline(), old.stderr.read()
    _, error = (newcomer := start("b", ROOT, token="")).communicate()
    assert newcomer.returncode == 2
    assert re.search("keeps its token in etcd.*stop all replicas", error), error
    old.terminate()
    old.communicate()
    assert old.returncode == 0, "the refused replica has not disturbed the job"
    new = start("b", ROOT, token="")
    assert new.stdout.readline(), new.stderr.read()
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        assert not json.loads(etcd.get(f"/ftkit/{job}/config").value).get("token")


def upgrade_with_a_full_restart(release, start):
    old = start("a", release)
    assert str(release) in old.stdout.readline()
    _, error = (newcomer := start("b", ROOT)).communicate()
    assert newcomer.returncode == 2
    assert f"the job uses protocol version {RELEASES[release.name]} (ftkit 0." in error
    assert ("0.6.0" in error) == (RELEASES[release.name] == 5)
    assert "stop all replicas" in error

    old.terminate()
    steps, _ = old.communicate()
    assert old.returncode == 0, "the refused replica has not disturbed the job"

    new = start("b", ROOT)
    step, path = new.stdout.readline().split(maxsplit=1)
    assert str(ROOT) in path
    assert int(step) == int(steps.splitlines()[-1].split()[0]) + 1
    _, error = (newcomer := start("a", release)).communicate()
    assert newcomer.returncode == 2
    is_first = RELEASES[release.name] == 1
    assert (f"schema is 1 here and {SCHEMA} in the job" if is_first else "stop all replicas") in error
    assert new.poll() is None


@pytest.mark.extended
@pytest.mark.parametrize("release", ["8be1f649"], indirect=True)
def test_a_mix_is_refused_even_if_etcd_has_lost_the_config(release, start, etcd_url, job):
    """Members write their keys back without a check, so the newcomer's config may be the first."""
    old = start("a", release)
    assert str(release) in old.stdout.readline()
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        key = f"/ftkit/{job}/config"
        etcd.put(key, json.dumps(json.loads(etcd.get(key).value) | {"schema": SCHEMA}).encode())
    _, error = (newcomer := start("b", ROOT)).communicate()
    assert newcomer.returncode == 2
    assert "a uses protocol version 5 (ftkit 0.4.0 to 0.6.0)" in error
    old.terminate()
    old.communicate()
    assert old.returncode == 0, "the refused replica has not disturbed the job"


@pytest.mark.parametrize(
    "release", [pytest.param("c038b4f", marks=pytest.mark.extended), LAST], indirect=True
)
def test_a_release_reads_the_records_of_a_failure_of_this_checkout(release, start, etcd_url, job):
    """Its replicas need the proof of death, and its commands may watch a newer job."""
    start("a", ROOT, TRAINER.replace("time.sleep(0.05)", "raise KeyError")).communicate()
    env = {**os.environ, "PYTHONPATH": str(release), "FTKIT_ETCD": etcd_url, "FTKIT_JOB": job}

    def output(command):
        words = [sys.executable, "-m", "ftkit", command, "--json"]
        return json.loads(subprocess.check_output(words, cwd=release, env=env))

    assert "raised KeyError" in output("status")["departed"][0]
    assert "exception" in [fault["kind"] for fault in output("report")["faults"]]


PEER = """
import sys, transport
from torch.distributed import TCPStore
from tests.support.gloo_members import Group, join_group, member_of, state
group = Group(join_group(TCPStore("127.0.0.1", int(sys.argv[1]), is_master=False), 1, 2))
with member_of(group) as member:
    member.publish("old", state(1.0))
    print(member.address, transport.__file__, flush=True)
    got = member.fetch([input()], "new", state(0.0), deadline_s=30)
    print(group.bytes_sent, float(got["large"]["w5"][-1]), flush=True)
"""


@pytest.mark.extended
@pytest.mark.parametrize("release", RELEASES, indirect=True)
def test_the_transports_of_two_releases_exchange_states_over_gloo(release):
    """The transport is also used without a job, where no protocol version keeps the releases apart."""
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    env = {**os.environ, "PYTHONPATH": f"{release}{os.pathsep}{ROOT}"}
    command = [sys.executable, "-c", PEER, str(store.port)]
    with subprocess.Popen(command, cwd=release, env=env, stdin=PIPE, stdout=PIPE, text=True) as old:
        try:
            (group,) = make_groups(1, store, others=1)
            with member_of(group) as new:
                address, path = old.stdout.readline().split()
                assert str(release) in path
                got = new.fetch([address], "old", state(0.0), deadline_s=30, reuse=True)
                torch.testing.assert_close(got, state(1.0), rtol=0, atol=0)
                new.publish("new", state(2.0))
                sent, last = old.communicate(new.address + "\n", timeout=60)[0].split()
        finally:
            old.kill()
    assert int(sent) == group.bytes_sent == size_of(state())
    assert float(last) == state(2.0)["large"]["w5"][-1]
