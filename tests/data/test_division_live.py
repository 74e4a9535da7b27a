"""The ranks of a real group train on their own shares as under DDP, and divide only common data."""

from pathlib import Path

import pytest

from tests.data import division_script as script
from tests.runtime.conftest import cluster

__all__ = ["cluster"]

pytestmark = pytest.mark.slow


def samples(row):
    return [sample for batch, _ in row["steps"] for sample in batch]


ALWAYS = ["sampler", *script.UNKNOWN, *script.OTHERS]
MAIN = ["endless batch sampler", "generator", "uneven", "shuffle"]
REST = sorted((script.SHARES | script.COMMON).keys() - {*ALWAYS, *MAIN})


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "names", [MAIN, pytest.param(REST, marks=pytest.mark.extended)], ids=["main", "rest"]
)
def test_one_group_trains_each_sample_once_with_any_loader_through_failures_and_resumes(
    cluster, etcd_url, names
):
    job = cluster(etcd_url)
    job.train_with(
        f"import sys; sys.path.insert(0, {str(Path(__file__).parents[2])!r})\n"
        f"from {script.__name__} import main; main()"
    )
    ranks = job.start_ranks("trainer-0", *ALWAYS, *names)
    job.wait_end(ranks, timeout=280)
    found = {pair[0].get("name"): pair for pair in zip(*(rank.rows() for rank in ranks), strict=True)}
    assert {name for name, rows in found.items() if "error" in rows[0]} == script.UNKNOWN.keys()
    for name in script.UNKNOWN:
        assert all("Pass divided=True" in row["error"] for row in found[name])
    for name in ("sampler", *names):
        first, second = found[name]
        trained = samples(first) + samples(second)
        assert sum(gradient for _, gradient in first["steps"]) == sum(trained) + len(trained), name
        assert first["length"] == second["length"] in (None, 9 if name == "uneven" else 6), name
        assert f"{'the script' if name in script.SHARES else 'ftkit'} divides the loader" in first["log"]
        assert ("a whole pass" in first["log"]) == (name in ("common stream", "common generator")), name
        for words in ("twice", "other batches", "could not check", "changed"):
            assert words not in first["log"] + second["log"], name
        if name in script.COMMON:
            assert sorted(trained) == sorted([*range(script.SIZE)] * script.EPOCHS), name
        else:
            assert (samples(first), samples(second)) == (first["plain"], second["plain"]), name
    assert "already divided its Tensor" in found["ftkit's loader"][0]["refusal"]
    assert sorted(x for row in found["renewed"] for x in row["seen"]) == sorted([*range(script.SIZE)] * 2)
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


def test_a_loader_that_one_rank_prepares_is_named_on_all_ranks(cluster, etcd_url):
    job = cluster(etcd_url)
    job.train_with(
        "import json, os, torch, ftkit\n"
        "manager = ftkit.Manager()\n"
        "ftkit.prepare(manager, torch.nn.Linear(1, 1), torch.utils.data.DataLoader(range(8)))\n"
        "try:\n"
        "    if os.environ['RANK'] == '1':\n"
        "        ftkit.prepare(manager, torch.utils.data.DataLoader(range(4)))\n"
        "    manager.join()\n"
        "except ftkit.errors.ConfigError as error:\n"
        "    print(json.dumps({'error': str(error)}), flush=True)\n"
    )
    ranks = job.start_ranks("trainer-0")
    job.wait(lambda: not any(rank.alive for rank in ranks), "the refusal")
    assert all(
        "only the rank(s) [1] of this replica have prepared" in rank.rows()[0]["error"] for rank in ranks
    )


UNDIVIDED = """
import json, os, sys, torch, ftkit
from ftkit.data.batches import Batches

manager = ftkit.Manager()
ftkit.prepare(manager, torch.nn.Linear(1, 1))
rank = int(os.environ["RANK"])
shares = {"job": range(2 * int(manager.replica_id[-1]) + rank, 64, 4), "group": range(rank, 64, 2)}
loaders = [
    Batches(manager, torch.utils.data.DataLoader(share, 4, shuffle=True), lambda _: None, name=name)
    for name, share in shares.items()
]
for loader in loaders:
    next(loader)
"""


def test_a_frameworks_data_may_be_divided_by_the_jobs_rank_but_not_by_the_groups(cluster, etcd_url):
    job = cluster(etcd_url, min_replicas=2, expected_replicas=2)
    job.train_with(UNDIVIDED)
    ranks = [*job.start_ranks("trainer-0"), *job.start_ranks("trainer-1")]
    job.wait(lambda: not any(rank.alive for rank in ranks), "the refusal")
    log = "".join(rank.stderr() for rank in ranks)
    assert "divides the loader 'group' (range) only among the ranks of one replica" in log
    assert "the loader 'job'" not in log


RESIZED = """
import json, os, sys, threading, torch, ftkit

rank, size = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
own, first = {"rank": rank, "steps": 0}, None if rank else {"steps": 0}
manager = ftkit.Manager(state={"own": own, "first": first})
model = torch.nn.Linear(1, 1)
loader = torch.utils.data.DataLoader(torch.arange(48.0)[rank::size], 2)
model, optimizer, loader = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters(), 0.0), loader)
seen = []
for epoch in manager.epochs(2):
    for batch in loader:
        optimizer.zero_grad()
        model(batch[:, None]).sum().backward()
        optimizer.step()
        seen += batch.tolist()
        for counts in filter(None, (own, first)):
            counts["steps"] += 1
        if "stops" in sys.argv and len(seen) * size == 12:
            assert manager.save_checkpoint()
            print(json.dumps({"seen": seen}), flush=True)
            threading.Event().wait()
print(json.dumps({"done": True, "seen": seen, "own": own, "first": first}))
"""


@pytest.mark.timeout(300)
@pytest.mark.usefixtures("changed_command")
def test_shares_and_the_state_of_each_rank_resume_with_other_numbers_of_ranks(cluster, etcd_url, tmp_path):
    job = cluster(etcd_url, expected_replicas=1, checkpoint_dir=tmp_path / "saved")
    job.train_with(RESIZED)
    seen, logs = [], []
    for size in (2, 3, 1):
        ranks = job.start_ranks("trainer-0", "stops", ranks=size)
        job.wait(lambda ranks=ranks: all(rank.rows() for rank in ranks), "a checkpoint", ranks)
        logs.append(ranks[0].stderr())
        for rank in ranks:
            seen += rank.rows()[0]["seen"]
            rank.process.kill()
    rows = job.wait_end(job.start_ranks("trainer-0"))
    assert sorted(seen + rows[0]["seen"] + rows[1]["seen"]) == sorted([*range(48)] * 2)
    steps = 3 + 2 + 6 + 3 + 12
    assert [row["own"] for row in rows] == [{"rank": 0, "steps": steps}] * 2
    assert [row["first"] for row in rows] == [{"steps": steps}, None]
    assert "was in 2 share(s) at the checkpoint, and is in 3 now" in logs[1]
    assert "another number of ranks" in logs[1]


TRAINER = """
import json, os, sys, torch, transformers
from ftkit.transformers import FtkitCallback

seen = []

class Model(torch.nn.Linear):
    def forward(self, x):
        seen.extend(x.tolist())
        return {"loss": super().forward(x.float()[:, None]).mean()}

class Trainer(transformers.Trainer):
    def get_train_dataloader(self):
        share = range(int(os.environ["RANK"]), 16, 2)
        loader = torch.utils.data.DataLoader([{"x": x} for x in range(16)], 2, sampler=share)
        return self.accelerator.prepare(loader) if "prepares" in sys.argv else loader

options = dict(use_cpu=True, report_to=[], disable_tqdm=True, save_strategy="no", num_train_epochs=1)
arguments = transformers.TrainingArguments(sys.argv[2], **options)
trainer = Trainer(Model(1, 1), arguments, callbacks=[FtkitCallback()])
trainer.remove_callback(transformers.PrinterCallback)
trainer.train()
print(json.dumps({"done": True, "seen": seen}))
"""


@pytest.mark.extended
@pytest.mark.timeout(300)
@pytest.mark.parametrize("way", ["keeps", "prepares"])
def test_a_trainer_divides_a_share_again_only_where_it_would_under_ddp_and_says_so(cluster, etcd_url, way):
    job = cluster(etcd_url)
    job.loaded = ("transformers.trainer",)
    job.train_with(TRAINER)
    ranks = job.start_ranks("trainer-0", way)
    seen = {sample for row in job.wait_end(ranks, timeout=280) for sample in row["seen"]}
    assert len(seen) == (16 if way == "keeps" else 8)
    for words in (
        "divided twice",
        "covered 8 samples at most, but the script's own 2 loaders would yield 16",
    ):
        assert (words in ranks[0].stderr()) == (way == "prepares")


OWN_HEADS = """
import json, os, torch, ftkit

head = torch.nn.Linear(1, 1)
own = torch.optim.SGD(head.parameters(), 0.1)
manager = ftkit.Manager(state={"head": head, "own": own})
net = torch.nn.Linear(1, 1)
model, optimizer = ftkit.prepare(manager, net, torch.optim.SGD(net.parameters(), 0.1))
for _ in manager.steps(2):
    head(model(torch.ones(1) + int(os.environ.get("RANK", 0)))).backward()
    optimizer.step()
    own.step()
print(json.dumps({"done": True}))
"""


@pytest.mark.timeout(300)
def test_weights_that_each_rank_has_trained_for_itself_are_not_dropped_in_a_resume(
    cluster, etcd_url, tmp_path
):
    job = cluster(etcd_url, expected_replicas=1, checkpoint_dir=tmp_path / "saved")
    job.train_with(OWN_HEADS)
    job.wait_end(job.start_ranks("trainer-0", ranks=2))
    job.env["FTKIT_RUN_ID"] = "second"
    [rank] = job.start_ranks("trainer-0", ranks=1)
    assert rank.process.wait(100) == 2
    assert "each of which has trained its own" in rank.stderr()
