"""Random lives of a checkpoint directory, with real managers, never lose the best state or start silently.

The training state includes a trail with one unique entry per step. A state descends from a checkpoint exactly
if the checkpoint's trail is a prefix of its own, so the test does not rely on the lineage that ftkit records.
"""

from __future__ import annotations

import itertools
import logging
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from logging.handlers import BufferingHandler
from pathlib import Path

import pytest
import torch
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    precondition,
    rule,
    run_state_machine_as_test,
)

import ftkit
from ftkit.checkpoint.catalog import Checkpoint
from ftkit.checkpoint.lineage import Lineage
from ftkit.checkpoint.store import CheckpointStore
from ftkit.errors import CheckpointDamaged, CheckpointDirInUse, NoUsableCheckpoint
from ftkit.runtime.checkpoints import resume
from ftkit.runtime.checkpoints.contents import Contents
from tests.checkpoint.helpers import flip, shards

pytestmark = pytest.mark.slow

RUNS = {"steps": st.integers(1, 3), "keep": st.integers(1, 2), "is_killed": st.booleans()}
EDITS = {
    "freeze": lambda model, state: model.bias.requires_grad_(False),
    "buffer": lambda model, state: model.register_buffer("extra", torch.ones(2)),
    "scale": lambda model, state: model.scale.fill_(3),
    "object": lambda model, state: state.update(notes=Trail()),
}


class Killed(BaseException):
    pass


class Trail(list):
    def state_dict(self) -> dict[str, list[int]]:
        return {"trail": list(self)}

    def load_state_dict(self, state: dict[str, list[int]]) -> None:
        self[:] = state["trail"]


def good_trails(directory: Path) -> dict[str, list[int]]:
    """Read all checkpoints, and return the trails of those that are intact and finite."""
    store, found = CheckpointStore(directory), {}
    for one in store.checkpoints():
        with suppress(CheckpointDamaged):
            state = store.read(one)["user"]
            if state["model"]["weight"].isfinite().all():
                found[one.name] = state["trail"]["trail"]
    return found


def code_of(model: torch.nn.Module) -> tuple[bool, bool, float]:
    """Return the properties of a model that must come from the script and not from a checkpoint."""
    return model.bias.requires_grad, hasattr(model, "extra"), model.scale.item()


@contextmanager
def logged(level: int) -> Iterator[list[logging.LogRecord]]:
    handler, logger = BufferingHandler(10**6), logging.getLogger("ftkit")
    before = logger.level
    logger.setLevel(level)
    logger.addHandler(handler)
    try:
        yield handler.buffer
    finally:
        logger.setLevel(before)
        logger.removeHandler(handler)


class Life(RuleBasedStateMachine):
    """An operator who edits and runs a script, and loses, damages, copies and branches its checkpoints."""

    def __init__(self) -> None:
        super().__init__()
        self.root, self.numbers = Path(tempfile.mkdtemp(prefix="ftkit-life-")), itertools.count()
        self.directory, self.job, self.source = self.new_path(), "first", None
        self.edits: set[str] = set()

    def teardown(self) -> None:
        shutil.rmtree(self.root)

    def new_path(self) -> Path:
        return self.root / str(next(self.numbers))

    def checkpoints(self) -> list[Checkpoint]:
        return CheckpointStore(self.directory).checkpoints()

    @initialize()
    def begin(self) -> None:
        self.run(2, keep=2, is_killed=False)

    @rule(**RUNS, nan_at=st.none() | st.integers(0, 2))
    def train(self, **options: object) -> None:
        self.run(**options)

    @rule(**RUNS, which=st.sets(st.sampled_from(list(EDITS)), min_size=1))
    def edit(self, which: set[str], **options: object) -> None:
        """Make or undo some edits, and start the edited script."""
        self.edits ^= which
        self.run(**options)

    @precondition(lambda self: self.directory.exists())
    @rule(**RUNS, mount_at=st.integers(0, 2))
    def mount_late(self, mount_at: int, steps: int, **options: object) -> None:
        self.run(mount_at + steps, mount=(mount_at, self.directory.rename(self.new_path())), **options)

    @rule(**RUNS)
    def damage_frozen_weights_while_training(self, steps: int, **options: object) -> None:
        self.run(steps + 1, rots=True, **options)

    @precondition(lambda self: shards(self.directory))
    @rule(which=st.integers(0, 5))
    def damage(self, which: int) -> None:
        files = shards(self.directory)
        flip(files[which % len(files)], -1 - next(self.numbers))

    @precondition(lambda self: self.directory.exists())
    @rule()
    def branch_from_a_copy(self) -> None:
        self.directory = shutil.copytree(self.directory, self.new_path())
        self.job = f"branch-{self.directory.name}"

    @precondition(checkpoints)
    @rule(which=st.integers(0, 2), is_archived=st.booleans())
    def go_back(self, which: int, is_archived: bool) -> None:
        checkpoint = self.checkpoints()[which % len(self.checkpoints())]
        with suppress(CheckpointDamaged):
            home = self.new_path() if is_archived else self.directory
            if is_archived:
                CheckpointStore(self.directory).copy(checkpoint, CheckpointStore(home))
            self.source, self.directory = home / checkpoint.name, self.new_path()

    def run(
        self,
        steps: int,
        keep: int,
        is_killed: bool,
        nan_at: int | None = None,
        mount: tuple[int, Path] | None = None,
        rots: bool = False,
    ) -> None:
        """Start the job, and save after each step. The frozen weights are shared by the checkpoints."""
        model, trail, before = torch.nn.Linear(2, 2), Trail(), good_trails(self.directory)
        model.frozen = torch.nn.Parameter(torch.arange(256.0), requires_grad=False)
        options = {"checkpoint_dir": self.directory, "resume_from": self.source, "checkpoint_keep": keep}
        state, has_own = {"model": model, "trail": trail}, bool(self.checkpoints())
        model.register_buffer("scale", torch.ones(1), persistent=False)
        for name in sorted(self.edits):
            EDITS[name](model, state)
        written, trained = code_of(model), [one for one in model.parameters() if one.requires_grad]
        is_first = self.source is None and not self.directory.exists()
        with (
            logged(logging.INFO if is_first else logging.WARNING) as said,
            suppress(Killed, CheckpointDirInUse, NoUsableCheckpoint),  # A refused start is not silent.
            ftkit.Manager(state=state, alone=True, job=self.job, **options) as manager,
        ):
            net = ftkit.DistributedDataParallel(manager, model)
            optimizer = ftkit.Optimizer(manager, torch.optim.SGD(trained, lr=0.1))
            manager.join()
            start, text = manager.current_step(), "\n".join(record.getMessage() for record in said)
            assert (f"resumed at step {start} " if start else "from step 0") in text, "silent start"
            assert not before or trail == max(before.values(), key=len), "did not resume from the best state"
            assert code_of(model) == written, "undid an edit"
            assert has_own or self.source is None or start == int(self.source.name.split("-")[1])
            while (done := manager.current_step() - start) < steps:
                optimizer.zero_grad()
                (net(torch.ones(2)).sum() * (torch.nan if done == nan_at else 1)).backward()
                optimizer.step()
                if optimizer.committed:
                    trail.append(next(self.numbers))
                    if mount is not None and mount[0] == done:
                        shutil.copytree(mount[1], self.directory, dirs_exist_ok=True)
                    for shard in shards(self.directory) if rots and done == 1 else ():
                        # The search covers only the end of the tensor, which is never damaged here.
                        if (at := shard.read_bytes().find(model.frozen[-8:].numpy().tobytes())) >= 0:
                            flip(shard, at - 1 - next(self.numbers))
                    self.save(manager, trail, is_finite=bool(model.weight.isfinite().all()))
            if is_killed:
                raise Killed

    def save(self, manager: ftkit.Manager, trail: Trail, *, is_finite: bool) -> None:
        before = good_trails(self.directory)
        is_saved = manager.save_checkpoint()
        after = good_trails(self.directory)
        for name in before.keys() - after.keys():
            assert trail[: len(before[name])] == before[name], "deleted a checkpoint of another training"
        longest = [max(map(len, found.values()), default=0) for found in (before, after)]
        assert longest[0] <= longest[1], "lost the newest finite checkpoint"
        assert not (is_saved and is_finite) or trail in after.values(), "saved an unusable checkpoint"


def live(examples: int) -> None:
    options = settings(
        max_examples=examples,
        stateful_step_count=6,
        derandomize=True,
        phases=[Phase.generate],
        report_multiple_bugs=False,
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(Life, settings=options)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("examples", [3, pytest.param(30, marks=pytest.mark.extended)])
def test_no_life_of_a_directory_loses_the_best_state_or_starts_silently(examples: int) -> None:
    live(examples)


BUGS = {
    "lost the newest": (
        (Checkpoint, "is_good", property(lambda one: not one.problem)),
        partial(Life.train, nan_at=0),
    ),
    "did not resume": (
        (Checkpoint, "non_finite", ()),
        lambda life, **run: (life.train(steps=1, keep=2, is_killed=True, nan_at=0), life.train(**run)),
    ),
    "saved an unusable": (
        (CheckpointStore, "_is_intact", lambda *_: True),
        Life.damage_frozen_weights_while_training,
    ),
    "silent start": ((logging.getLogger(resume.__name__), "disabled", True), Life.train),
    "undid an edit": (
        (Contents, "record_setup", lambda *_, **__: None),
        partial(Life.edit, which={"freeze"}),
    ),
    "another training": ((Lineage, "owns", lambda *_: True), partial(Life.mount_late, mount_at=2)),
}
"""For each finding, a bug that causes it and the events that reveal the bug."""


@pytest.mark.extended
@pytest.mark.parametrize("finding", BUGS)
def test_a_planted_bug_is_found(finding: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The events are fixed, because the random lives change with every edit of the source code."""
    bug, events = BUGS[finding]
    life = Life()
    life.begin()
    monkeypatch.setattr(*bug)
    with pytest.raises(AssertionError, match=finding):
        events(life, steps=2, keep=1, is_killed=False)
    life.teardown()
