"""The model that local training saves has all steps of all replicas, or the script fails."""

import contextlib
import copy
import io
import subprocess
import sys
import time

import pytest
import safetensors.torch
import torch
from torch import nn

import ftkit
from ftkit.errors import FINAL_EXIT
from ftkit.process.exit_code import unsaved_code

EVERY = 4


class Line:
    """A model whose weights all grow by `1 + index` in each step of the replica with that index."""

    def __init__(self, manager, index, **options):
        self.model = nn.Linear(1, 1)
        for parameter in self.model.parameters():
            nn.init.zeros_(parameter)
        self._index = index
        self._inner = torch.optim.SGD(self.model.parameters(), lr=1.0)
        outer = torch.optim.SGD(self.model.parameters(), lr=1.0)
        self.local = ftkit.DiLoCo(manager, self.model, self._inner, outer, EVERY, **options)

    def advance(self):
        for parameter in self.model.parameters():
            parameter.grad = torch.full_like(parameter, -1.0 - self._index)
        self._inner.step()

    def values(self):
        return [parameter.item() for parameter in self.model.parameters()]

    def shared(self):
        with self.local.global_parameters():
            return self.values()


def phase(line, steps=5):
    for _ in range(steps):
        line.advance()


def expected(steps):
    """Return both weights if each round adds the replicas' updates, weighted by their numbers of steps."""
    total = 0.0
    for done in range(0, max(steps), EVERY):
        made = [min(max(count - done, 0), EVERY) for count in steps]
        total += sum(count * count * (1 + index) for index, count in enumerate(made)) / sum(made)
    return pytest.approx([total, total])


@pytest.mark.parametrize("steps", [(7, 7), (4, 7), (3, 14), (14, 0), (2, 3)], ids=str)
@pytest.mark.parametrize("how", ["after a sync", "after the block"])
def test_the_first_replica_alone_saves_the_steps_of_all(replicas, steps, how):
    def fn(manager, index):
        line, saved = Line(manager, index), None
        with line.local:
            phase(line, steps[index])
            if how == "after a sync":
                line.local.sync()
                saved = None if index else line.shared()
        return saved or line.values()

    assert replicas(2, fn) == [expected(steps)] * 2
    assert not unsaved_code()


@pytest.mark.parametrize("steps", [2, 7])
def test_one_replica_is_the_writer_after_the_loop(replicas, steps):
    def fn(manager, index):
        line = Line(manager, index)
        with line.local:
            for _ in range(steps):
                line.advance()
        return line.shared() if manager.is_checkpoint_writer() else None

    assert replicas(2, fn) == [expected([steps] * 2), None]


@pytest.mark.parametrize("delay", [0, 1, None])
def test_the_final_rounds_cover_all_fragments(replicas, delay):
    """Before the first round, the result does not depend on when each round would have been merged."""

    def fn(manager, index):
        line = Line(manager, index, num_fragments=2, fragment_sync_delay=delay)
        with line.local:
            for _ in range(7):
                line.advance()
        return line.values(), line.shared()

    if delay is None:  # The weights of the average depend on the replicas' speeds.
        (_, first), (_, second) = replicas(2, fn)
        assert first == second
        assert min(first) >= 7
    else:
        assert replicas(2, fn) == [(pytest.approx([10.5] * 2),) * 2] * 2


def test_no_round_is_added_if_the_loop_ends_with_one(replicas):
    def fn(manager, index):
        line = Line(manager, index)
        with line.local:
            for _ in range(2 * EVERY):
                line.advance()
            line.shared()
        return manager.current_step()

    assert replicas(2, fn) == [2, 2]


def test_an_evaluation_of_one_replica_between_steps_changes_nothing(replicas):
    def fn(manager, index):
        line, seen = Line(manager, index), []
        with line.local:
            for _ in range(2):
                seen += [] if index else line.shared()
                phase(line)
        return line.values(), manager.current_step(), set(seen) <= {0, 6}

    assert replicas(2, fn) == [(expected([10, 10]), 3, True)] * 2
    assert not unsaved_code()


def evaluate(line):
    with line.local.global_parameters():
        line.model(torch.ones(1))


def evaluate_and_pickle(line):
    with line.local.global_parameters():
        line.model(torch.ones(1))
        torch.save(line.model, io.BytesIO())


@pytest.mark.parametrize(
    ("in_each_epoch", "steps", "afterwards", "code"),
    [
        (Line.shared, 3, bool, FINAL_EXIT),
        (evaluate_and_pickle, 3, evaluate, FINAL_EXIT),
        (Line.shared, 4, bool, 0),
        (evaluate, 3, bool, 0),
        (lambda line: (line.local.sync(), line.shared()), 3, bool, 0),
        (Line.shared, 3, Line.shared, 0),
        (Line.shared, 3, lambda line: line.model.state_dict(), 0),
        (Line.shared, 3, lambda line: copy.deepcopy(line.model), 0),
    ],
)
def test_a_last_save_within_the_block_fails_the_script_if_it_lacks_steps(
    replicas, in_each_epoch, steps, afterwards, code
):
    def fn(manager, index):
        line = Line(manager, index)
        with line.local:
            for _ in range(2):
                for _ in range(steps):
                    line.advance()
                in_each_epoch(line)
        afterwards(line)

    replicas(2, fn)
    assert unsaved_code() == code


def write(value):
    torch.save(value, io.BytesIO())


ACTS = {
    "sync": lambda line: line.local.sync(),
    "evaluate": lambda line: line.model(torch.ones(1)),
    "log": lambda line: line.model.state_dict(),
    "metric": lambda line: write(torch.tensor(0.25)),
    "save": lambda line: write(line.model.state_dict()),
    "safetensors": lambda line: safetensors.torch.save(line.model.state_dict()),
    "half": lambda line: write([one.detach().half() for one in line.model.parameters()]),
    "scaled": lambda line: write([one.detach() / 3 for one in line.model.parameters()]),
    "copy": lambda line: vars(line).update(kept=copy.deepcopy(line.model.state_dict())),
    "save-copy": lambda line: write(line.kept),
}


def act(line, script):
    """Run the acts that a text names. Those in brackets share one `global_parameters()` block."""
    for word in script.split():
        with line.local.global_parameters() if word.startswith("[") else contextlib.nullcontext():
            for name in word.strip("[]").split(","):
                ACTS[name](line)


@pytest.mark.parametrize(
    ("within", "afterwards", "code"),
    [
        ("[save] sync", "", FINAL_EXIT),
        ("[log] sync", "", FINAL_EXIT),
        ("[save] sync [evaluate]", "evaluate", FINAL_EXIT),
        ("[save] sync [log]", "", FINAL_EXIT),
        ("[evaluate,save] sync", "", FINAL_EXIT),
        ("[save]", "log metric", FINAL_EXIT),
        ("[save] [log]", "[evaluate,log]", FINAL_EXIT),
        ("[safetensors]", "log", FINAL_EXIT),
        ("[copy] save-copy", "log", FINAL_EXIT),
        ("[copy]", "save-copy log", FINAL_EXIT),
        ("[save] sync [save]", "", 0),
        ("[save] sync save", "", 0),
        ("[save] sync", "half", 0),
        ("[save]", "[scaled]", 0),
        ("[save]", "safetensors", 0),
        ("[log] sync", "save", 0),
        ("[evaluate,save] sync [evaluate]", "", 0),
        ("[evaluate] [save] sync evaluate", "", 0),
    ],
)
def test_only_a_save_of_the_new_weights_makes_up_for_one_that_lacks_steps(replicas, within, afterwards, code):
    """A script that evaluates before and after `sync()` may keep the earlier model as its best one."""

    def fn(manager, index):
        line = Line(manager, index)
        with line.local:
            phase(line, EVERY + 1)
            act(line, "[save]")  # A periodic save, which later steps follow.
            phase(line, 1)
            act(line, within)
        act(line, afterwards)

    replicas(1, fn)
    assert unsaved_code() == code


def test_a_checkpoint_of_ftkit_is_no_save_of_the_script(replicas, tmp_path):
    def fn(manager, index):
        line = Line(manager, index)
        with line.local:
            phase(line)
            act(line, "[log] sync")

    replicas(1, fn, checkpoint_dir=str(tmp_path), checkpoint_every=1)
    assert unsaved_code() == FINAL_EXIT


def test_a_replica_that_breaks_off_its_loop_leaves_its_samples_to_its_peer(replicas):
    def fn(manager, index):
        line = Line(manager, index)
        with line.local:
            loader = ftkit.DataLoader(manager, range(64), 1, epochs=1)
            for _ in loader:
                line.advance()
                if index and line.local.local_step == 6:
                    break
        return line.local.local_step

    assert replicas(2, fn, min_replicas=1, expected_replicas=2) == [58, 6]


@pytest.mark.slow
@pytest.mark.parametrize("worker", [0, 1])
def test_long_work_after_the_last_round_is_no_hang_although_the_peer_waits(replicas, worker):
    def fn(manager, index):
        line = Line(manager, index)
        with line.local:
            phase(line, EVERY)
            time.sleep(5 * (index == worker))
            members = manager.num_participants()
        return line.values(), members

    found = replicas(2, fn, min_replicas=1, expected_replicas=2, timeout=2)
    assert found == [(expected([EVERY] * 2), 2)] * 2


SCRIPT = """
import os, sys, torch, torch.distributed as dist, ftkit

how = sys.argv[1]
dist.init_process_group("gloo")
net = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(net.weight)
optimizer = torch.optim.SGD(net.parameters(), lr=1.0)
with ftkit.Manager() as manager:
    def save():
        if manager.is_checkpoint_writer():
            with local.global_parameters():
                print("saved", net.state_dict()["weight"].item())

    with ftkit.LocalSGD(manager, net, optimizer, 4) as local:
        for _ in range(7):
            net.weight.grad = -torch.ones(1, 1)
            optimizer.step()
        if how == "in the block":
            save()
    if how == "after the block":
        save()
    dist.barrier()
"""


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("how", "ranks", "words"),
    [("after the block", 2, "saved 7.0"), ("in the block", 1, "Call sync() on all")],
)
def test_a_launched_writer_saves_all_steps_or_fails_the_job(tmp_path, etcd_url, job, how, ranks, words):
    (tmp_path / "train.py").write_text(SCRIPT)
    flags = ["--groups=2", f"--nproc-per-group={ranks}", f"--etcd={etcd_url}", f"--job={job}"]
    command = [sys.executable, "-m", "ftkit", "launch", *flags, "--", "train.py", how]
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert words in ran.stdout, ran.stdout + ran.stderr
    assert (ran.returncode == 0) == (how == "after the block"), ran.stdout + ran.stderr
    assert "restarting" not in ran.stderr
