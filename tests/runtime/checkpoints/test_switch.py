"""A run continues through `resume_from` with another kind of training, other fragments or other sharding."""

from __future__ import annotations

import contextlib
import json
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.fsdp import fully_shard

import ftkit
from ftkit.errors import CheckpointMismatch, NoUsableCheckpoint

pytestmark = pytest.mark.slow
DATA = torch.linspace(-1, 1, 16 * 5).view(16, 5).sin()


def train(
    how,
    epochs,
    *,
    seed=0,
    dtype=torch.float32,
    names=("model", "optimizer"),
    has_own_data=False,
    repeated=0,
    **settings,
):
    """Train until an epoch, and return the weights and the number of batches of this call.

    With one replica, LocalSGD, and DiLoCo with an outer rate of 1, are plain training.
    """
    torch.manual_seed(seed)
    is_sharded = __name__ == "__main__"
    model = nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 7), nn.Linear(7, 7)).to(dtype)
    with contextlib.ExitStack() as stack:
        manager = (
            None if how == "plain" else stack.enter_context(ftkit.Manager(alone=not is_sharded, **settings))
        )
        if is_sharded:
            mesh = torch.distributed.init_device_mesh("cpu", (2,))
            ftkit.fully_shard(manager, model, mesh=mesh) if how == "ddp" else fully_shard(model, mesh=mesh)
        optimizer = torch.optim.AdamW(model.parameters(), 0.01)
        schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        objects, forward = {"model": model, "optimizer": optimizer}, model
        if how == "ddp":
            forward, optimizer, _ = ftkit.prepare(manager, model, optimizer, schedule)
        elif manager is not None:
            manager.register_state({name: objects[name] for name in names})
            options = {"sync_every": 4, "schedulers": [schedule]}
            if how != "LocalSGD":
                outer = None if "momentum" in how else torch.optim.SGD(model.parameters(), 1)
                options |= {"outer_optimizer": outer, "num_fragments": 1 + ("2" in how)}
            kind = ftkit.LocalSGD if how == "LocalSGD" else ftkit.DiLoCo
            local = kind(manager, [model[:3], model[3]] if "list" in how else model, optimizer, **options)
            train.local = stack.enter_context(local)
        batches = DATA.split(4) * epochs
        if has_own_data and how == "ddp":
            loader = ftkit.prepare(manager, torch.utils.data.DataLoader(DATA, 4))
            batches = (batch for _ in manager.epochs(epochs) for batch in loader)
        elif manager is not None and not has_own_data:
            batches = ftkit.DataLoader(manager, DATA, 4, epochs=epochs, shuffle=False, group_world_size=1)
        count = 0
        for batch in batches:
            optimizer.zero_grad()
            forward(batch.to(dtype)).square().mean().backward()
            optimizer.step()
            count += 1
            if how in ("ddp", "plain"):
                schedule.step()
        assert how != "ddp" or manager.current_step() == 4 * epochs + repeated
        whole = (getattr(p, "full_tensor", p.detach)() for p in model.parameters())
        return torch.cat([p.flatten() for p in whole]).tolist(), count


def resume(folder, how, epochs, **options):
    return train(
        how, epochs, seed=1, resume_from=str(folder / "a"), checkpoint_dir=str(folder / "b"), **options
    )


@pytest.mark.parametrize(
    ("first", "then"),
    [
        ("ddp", "DiLoCo"),
        ("ddp", "DiLoCo list"),
        ("ddp", "LocalSGD"),
        ("DiLoCo", "ddp"),
        ("DiLoCo", "LocalSGD"),
        ("DiLoCo", "DiLoCo 2"),
        ("DiLoCo list", "DiLoCo"),
        ("LocalSGD", "DiLoCo"),
    ],
)
def test_the_weights_the_optimizer_the_schedule_and_the_data_continue(tmp_path, first, then):
    train(first, 2, checkpoint_dir=str(tmp_path / "a"))
    assert resume(tmp_path, then, 3) == (pytest.approx(train("plain", 3)[0], abs=1e-5), 4)


@pytest.mark.parametrize(("first", "then"), [("ddp", "LocalSGD"), ("LocalSGD", "ddp")])
def test_a_bfloat16_model_continues_without_being_in_the_local_state(tmp_path, first, then):
    options = {"dtype": torch.bfloat16, "names": ["optimizer"]}
    train(first, 2, checkpoint_dir=str(tmp_path / "a"), **options)
    assert resume(tmp_path, then, 3, **options) == (train("plain", 3, **options)[0], 4)


@pytest.mark.parametrize("own_first", [False, True])
@pytest.mark.parametrize("own_then", [False, True])
@pytest.mark.parametrize(("first", "then"), [("ddp", "DiLoCo"), ("DiLoCo", "ddp")])
def test_a_switch_warns_exactly_if_the_data_starts_again(tmp_path, caplog, first, then, own_first, own_then):
    restarts = own_first or own_then
    train(first, 1, has_own_data=own_first, checkpoint_dir=str(tmp_path / "a"))
    assert resume(tmp_path, then, 2, has_own_data=own_then, repeated=4 * restarts)[1] == 4 + 4 * restarts
    assert caplog.text.count("the position in the data is not restored") == restarts


def test_each_parameter_keeps_its_outer_momentum_in_other_fragments(tmp_path):
    def momentum():
        state = train.local._global.live_state()
        return dict(zip(state["names"], state["optimizer"]["moments"], strict=True))

    train("DiLoCo momentum", 2, checkpoint_dir=str(tmp_path / "a"))
    before = momentum()
    assert resume(tmp_path, "DiLoCo momentum 2", 2)[1] == 0
    assert list(momentum()) != list(before)
    torch.testing.assert_close(momentum(), before, rtol=0, atol=0)


@pytest.mark.parametrize("first", ["ddp", "DiLoCo"])
def test_fragments_whose_weights_have_no_names_are_refused_with_advice(tmp_path, first):
    train(first, 1, checkpoint_dir=str(tmp_path / "a"), names=())
    with pytest.raises(CheckpointMismatch, match="put the whole model into"):
        resume(tmp_path, "DiLoCo list", 2, names=())


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("inside", ["", "step-10"])
def test_a_folder_of_dcp_is_recognized(tmp_path, inside):
    dcp.save({"weight": DATA}, checkpoint_id=tmp_path / "a" / inside)
    with pytest.raises(NoUsableCheckpoint, match=r"dcp\.load"):
        resume(tmp_path, "ddp", 1)


@pytest.mark.extended
@pytest.mark.timeout(400)
def test_the_sharding_changes_too(cluster, etcd_url, tmp_path):
    c = cluster(etcd_url)
    c.trainer = Path(__file__)
    stages = ["DiLoCo", "DiLoCo 2", "ddp", "LocalSGD", "DiLoCo", "ddp", "LocalSGD"]
    for done, how in enumerate(stages):
        settings = {"checkpoint_dir": str(tmp_path / str(done))}
        settings |= {"resume_from": str(tmp_path / str(done - 1))} if done else {}
        if done % 2:
            c.env["FTKIT_JOB"] += "x"
            found = c.wait_end(c.start_ranks("trainer-0", how, done + 1, json.dumps(settings)))[0]["done"][0]
        else:
            found = train(how, done + 1, seed=done, **settings)[0]
        assert found == pytest.approx(train("plain", done + 1)[0], abs=1e-5), done


if __name__ == "__main__":
    torch.distributed.init_process_group("gloo")
    print(json.dumps({"done": train(sys.argv[-3], int(sys.argv[-2]), seed=1, **json.loads(sys.argv[-1]))}))
