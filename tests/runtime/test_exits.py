"""A script that exits with a failure saves nothing, and a graceful exit saves."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from textwrap import indent

import pytest

import ftkit
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.process.exit_code import failed_exit
from tests.runtime.cluster import Cluster
from tests.support.resuming import backward, build, stored, train

CODES = [(1, False), ("loss is NaN", False), ("", False), (None, True), (75, True), (143, True)]

WITHOUT_BLOCK = """
import sys, torch, ftkit

model = torch.nn.Linear(2, 2)
manager = ftkit.Manager(state={"model": model}, alone=True, checkpoint_keep=1)
optimizer = ftkit.Optimizer(manager, torch.optim.SGD(model.parameters()))
for _ in range(2):
    optimizer.zero_grad()
    model(torch.ones(2)).sum().backward()
    optimizer.step()
sys.exit(len(sys.argv))
"""


@pytest.mark.parametrize(("code", "saves"), CODES)
def test_only_a_graceful_exit_saves(tmp_path: Path, code: int | str | None, saves: bool) -> None:
    """A script that gives up on its state must not make that state the newest checkpoint."""
    with pytest.raises(SystemExit):
        train(tmp_path, 4, after=lambda manager, _: manager.current_step() == 2 and sys.exit(code))
    assert stored(tmp_path) == [2] * saves


@pytest.mark.parametrize(("code", "saves"), [(1, False), (0, True)])
def test_only_a_graceful_exit_from_local_training_saves(tmp_path: Path, code: int, saves: bool) -> None:
    model, optimizer = build()
    manager = ftkit.Manager(alone=True, checkpoint_dir=tmp_path)
    with pytest.raises(SystemExit), ftkit.LocalSGD(manager, model, optimizer, sync_every=2):  # noqa: PT012
        while manager.current_step() < 2:
            backward(model, 0)
            optimizer.step()
        sys.exit(code)
    manager._engine.leave(ended=False)  # as at the exit of the interpreter, where the code is unknown
    assert bool(stored(tmp_path)) == saves


@pytest.mark.slow
def test_an_exit_with_an_unknown_code_deletes_no_checkpoint(
    cluster: Callable[..., Cluster], etcd_url: str, tmp_path: Path
) -> None:
    """Without a `with` block, either the last state or the last checkpoint may be the good one."""
    c = cluster(etcd_url)
    c.train_with(WITHOUT_BLOCK)
    for _ in range(2):
        group = c.start("trainer-0", checkpoint_dir=tmp_path / "saved")
        c.wait(lambda group=group: not group.alive, "the script to end")
    assert stored(tmp_path / "saved") == [4, 2], group.stderr()
    assert "may have failed" in group.stderr()


@pytest.mark.parametrize(
    ("last", "code"),
    [
        ("sys.exit(1)", 1),
        ("raise SystemExit('loss is NaN')", "loss is NaN"),
        ("if frames: exit(300)", 300),
        ("sys.exit(-1)", -1),
        ("sys.exit(True)", True),
        ("sys.exit(None)", None),
        ("sys.exit(0)", None),
        ("sys.exit(0 if frames else 1)", None),
        ("sys.exit(int(False))", None),
        ("return print(1)", None),
    ],
)
def test_a_finished_frame_shows_a_constant_exit_code(last: str, code: object) -> None:
    frames, names = [], {"sys": sys, "exit": sys.exit}
    exec(f"def train(frames):\n    frames.append(sys._getframe())\n    {last}", names)
    with suppress(SystemExit):
        names["train"](frames)
    assert getattr(failed_exit(frames), "code", None) == code


@pytest.mark.slow
def test_a_failure_outside_a_with_block_saves_nothing_and_is_recorded(
    cluster: Callable[..., Cluster], etcd_url: str, tmp_path: Path
) -> None:
    c = cluster(etcd_url)
    body = WITHOUT_BLOCK.replace("alone=True, ", "").replace("len(sys.argv)", "1")
    c.train_with(f"def main():{indent(body, '    ')}main()")
    group = c.start("a", checkpoint_dir=tmp_path / "saved")
    assert group.process.wait(60) == 1
    assert stored(tmp_path / "saved") == [], group.stderr()
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        assert json.loads(etcd.get(f"/ftkit/{c.env['FTKIT_JOB']}/departed/a").value)["how"] == "exit 1"
