"""A state that several writers have stored is read back bit for bit."""

import json
import re
from collections import OrderedDict

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from ftkit.checkpoint.share import Share
from ftkit.checkpoint.store import checkpoint_name
from ftkit.errors import CheckpointError, CheckpointMismatch
from tests.checkpoint.helpers import resume, save, shards, weights, write
from tests.transport.conftest import same
from transport.state.dtypes import DTYPES


def varied(seed):
    torch.manual_seed(seed)
    tied, flat = torch.randn(40, 30), torch.randn(900)
    return {
        "model": OrderedDict(first=tied, second=tied, transposed=tied.t()),
        "views": [flat, flat[100:700].view(20, 30)],
        "gaps": torch.randn(50, 40)[::2, 1::3],
        "expanded": torch.randn(1, 400).expand(3, 400),
        "channels_last": torch.randn(4, 6, 9, 9).to(memory_format=torch.channels_last),
        "long_rows": torch.randn(3, 2, 700),
        "scalar": torch.randn(()),
        "empty": torch.empty(0, 3),
        "sparse": torch.randn(9, 9).relu().to_sparse(),
        "numpy": np.random.default_rng(seed).random((3, 200)),
        "bytes": bytes([seed]) * 5000,
        7: {"lr": seed / 3, "best": float("inf"), "set": {seed, "a"}, "big": 2**70, "tiny": 1e-300},
    }


@pytest.mark.parametrize("writers", [1, 3, 50])
@pytest.mark.parametrize("stage", [True, False])
def test_every_kind_of_value_is_restored_in_place_or_into_new_tensors(store, writers, stage):
    name = checkpoint_name(5, "a")
    for writer in range(writers):
        share = Share(varied(1), writer=writer, writers=writers)
        if stage:
            share.stage()
        store.write(name, share)
    store.commit(name, store.receipts(name), info={"job": "a"})
    (checkpoint,) = store.checkpoints()
    assert (checkpoint.step, checkpoint.info, checkpoint.problem) == (5, {"job": "a"}, "")
    live, expected = varied(2), varied(1)
    in_place, new = store.read(checkpoint, live), store.read(checkpoint)
    assert all(in_place[key] is live[key] for key in ("gaps", "expanded", "channels_last", "scalar"))
    assert new["model"]["first"] is new["model"]["second"]
    assert new["channels_last"].stride() == expected["channels_last"].stride()
    sparse = expected.pop("sparse").to_dense()
    for state in (in_place, new):
        assert torch.equal(state.pop("sparse").to_dense(), sparse)
        same(state, expected)


def test_every_dtype_is_restored(store, tmp_path):
    raw = torch.randint(2, (7, 16 * 11), dtype=torch.uint8)
    state = {name: raw.clone().view(dtype) for name, dtype in DTYPES.items()}
    state |= {f"{name} transposed": tensor.t() for name, tensor in state.items()}
    save(store, state, 1, writers=2)
    for name, tensor in resume(store)[1].items():
        assert tensor.dtype == state[name].dtype
        assert torch.equal((tensor.t() if " " in name else tensor).view(torch.uint8), raw), name
    assert all(load_file(path) for path in shards(tmp_path))


def test_the_safetensors_library_reads_the_values_from_the_shards(store, tmp_path):
    state = {key: value for key, value in varied(1).items() if key in ("gaps", "channels_last", "long_rows")}
    state |= {"half": torch.randn(5).half(), "step": torch.tensor(3)}
    save(store, state, 1, writers=4)
    found = {name: torch.zeros_like(tensor) for name, tensor in state.items()}
    for path in shards(tmp_path):
        for key, tensor in load_file(path).items():
            name, bounds = re.fullmatch(r"(\w+)(?:\[(.*)\])?", key).groups()
            index = tuple(slice(*map(int, b.split(":"))) for b in bounds.split(",")) if bounds else ()
            found[name][index] += tensor
    same(found, state)
    (manifest,) = tmp_path.rglob("*.json")
    assert json.loads(manifest.read_text())["format"] == 1


@pytest.mark.usefixtures("store")
def test_shares_are_balanced_when_one_tensor_dominates():
    state = {"embedding": torch.empty(3000, 64), "bias": torch.empty(64)}
    sizes = [Share(state, writer=i, writers=7).nbytes for i in range(7)]
    assert sum(sizes) == 3001 * 64 * 4
    assert max(sizes) - min(sizes) <= 2 * 1024


def test_the_state_may_change_once_it_is_staged(store):
    state = weights(1) | {"history": [1]}
    share = Share(state)
    share.stage(lambda tensor: tensor.dim() == 1)
    state["bias"].zero_()
    state["history"].append(2)
    share.stage()
    state["weight"].zero_()
    name = checkpoint_name(1, "a")
    store.commit(name, [store.write(name, share)])
    assert share.changed == []
    same(resume(store)[1], weights(1) | {"history": [1]})


def test_a_change_before_staging_is_reported():
    state = weights(1)
    share = Share(state)
    state["weight"].add_(1)
    share.stage()
    assert share.changed == ["weight"]


def test_values_that_differ_between_replicas_come_from_the_first_writer(store):
    first = weights(1) | {"rng": b"a" * 3000, "inner": {"moment": torch.randn(2000)}, "n": 0}
    second = weights(1) | {"rng": b"b" * 9000, "n": 1}
    name = checkpoint_name(1, "a")
    for writer, state in enumerate((first, second)):
        store.write(name, Share(state, writer=writer, writers=2, private=["inner"]))
    store.commit(name, store.receipts(name))
    same(resume(store)[1], first)


def test_a_commit_refuses_writers_with_different_tensors(store):
    name = checkpoint_name(1, "a")
    for writer, size in enumerate((600, 601)):
        store.write(name, Share({"weight": torch.zeros(size)}, writer=writer, writers=2))
    with pytest.raises(CheckpointError, match="different names or shapes"):
        store.commit(name, store.receipts(name))
    assert store.checkpoints() == []


def test_a_commit_needs_every_share(store):
    name, receipts = write(store, weights(1), 1, writers=3)
    with pytest.raises(CheckpointError, match="each of 3 writers"):
        store.commit(name, receipts[:2])
    assert not store.is_committed(name)
    first = store.commit(name, receipts)
    assert store.is_committed(name)
    assert store.commit(name, receipts).time == first.time


@pytest.mark.parametrize(
    "change",
    [
        lambda state: state.update(weight=torch.zeros(32, 33)),
        lambda state: state.update(weight=torch.zeros(32, 32, dtype=torch.float64)),
        lambda state: state.update(extra=torch.zeros(1)),
        lambda state: state.update(twin=state["bias"]),
    ],
)
def test_another_model_is_refused_before_anything_is_overwritten(store, change):
    save(store, weights(1) | {"twin": torch.ones(32)}, 1)
    live = weights(2) | {"twin": torch.ones(32)}
    change(live)
    with pytest.raises(CheckpointMismatch, match="another model"):
        resume(store, live)
    assert torch.equal(live["embedding"], weights(2)["embedding"])
