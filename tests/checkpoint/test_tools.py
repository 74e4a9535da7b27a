"""`ftkit checkpoint` lists, verifies and exports checkpoints without changing them."""

import json
import os
from collections import OrderedDict

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from ftkit.checkpoint.store import CheckpointStore
from ftkit.cli.main import main
from tests.checkpoint.helpers import flip, resume, save, shards, weights
from tests.transport.conftest import same


@pytest.fixture
def run(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(*words):
        code = main(["checkpoint", *words])
        return code, "".join(capsys.readouterr())

    return run


def tied_model(seed):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Embedding(50, 8), nn.BatchNorm1d(8), nn.Linear(8, 50)).to(torch.bfloat16)
    model[2].weight = model[0].weight
    return model


def assert_loads(path, expected):
    plain = tied_model(99)
    plain.load_state_dict(load_file(path))
    torch.testing.assert_close(plain.state_dict(), expected.state_dict(), rtol=0, atol=0)


def test_list_and_verify_show_each_checkpoint_and_its_damage(store, tmp_path, run):
    assert run("list", ".") == (0, ". contains no checkpoint\n")
    assert run("verify", ".")[0] == 1
    first, second = (save(store, weights(step), step, writers=2) for step in (10, 20))
    assert run("verify", ".")[1].count("verified") == 2
    flip(shards(tmp_path / second.name)[0], -1)
    files = sorted(tmp_path.rglob("*"))
    rows = json.loads(run("list", ".", "--json")[1])["checkpoints"]
    assert [(row["step"], row["bytes"], row["problem"]) for row in rows] == [(20, 29824, ""), (10, 29824, "")]
    code, said = run("verify", ".")
    assert code == 1
    assert f"in {second.name}/rank0-writer0-0.safetensors does not match its checksum" in said
    assert run("verify", ".", "--step", "10")[0] == run("verify", first.name)[0] == 0
    assert sorted(tmp_path.rglob("*")) == files


def test_the_plain_model_loads_the_export_of_a_wrapped_model_with_tied_weights(store, run):
    model = tied_model(1)
    wrapped = nn.Sequential(OrderedDict(module=nn.Sequential(OrderedDict(_orig_mod=model))))
    optimizer = torch.optim.Adam(model.parameters())
    model(torch.arange(9)).sum().backward()
    optimizer.step()
    save(store, {"user": {"net": wrapped.state_dict(), "optimizer": optimizer.state_dict()}}, 1, writers=3)
    assert run("export", ".", "out") == (0, "wrote 8 tensors of user/net at step 1 to out\n")
    assert_loads("out", model)
    run("export", ".", "out", "--keep-prefixes")
    wrapped.load_state_dict(load_file("out"))


def test_an_option_chooses_among_several_models(store, run):
    save(
        store,
        {"user": {"student": tied_model(1).state_dict(), "teacher": dict(tied_model(2).state_dict())}},
        1,
    )
    for words in ((), ("--model", "tutor")):
        code, said = run("export", ".", "out", *words)
        assert code == 2
        assert "user/student, user/teacher with --model" in said
    assert run("export", ".", "out", "--model", "teacher")[0] == 0
    assert_loads("out", tied_model(2))


def test_a_model_that_the_state_contains_twice_needs_no_option(store, run):
    model = tied_model(1)
    save(store, {"head": model[2].state_dict(), "model0": model.state_dict(), "user": model.state_dict()}, 1)
    assert run("export", ".", "out")[0] == 0
    assert_loads("out", model)


def test_an_export_skips_a_damaged_checkpoint_and_leaves_no_partial_file(store, tmp_path, run):
    for step in (1, 2):
        newest = save(store, {"model": tied_model(step).state_dict()}, step)
    flip(shards(tmp_path / newest.name)[0], -1)
    assert run("export", ".", "out", "--step", "2")[0] == 1
    assert all(path.is_dir() for path in tmp_path.iterdir())
    assert "skipping the damaged checkpoint" in run("export", ".", "out")[1]
    assert_loads("out", tied_model(1))


def test_an_export_names_the_values_that_are_not_tensors(store, run):
    state = tied_model(1).state_dict()
    state["_extra_state"] = {"version": 3}
    save(store, {"model": state}, 1)
    assert "left out _extra_state" in run("export", ".", "out")[1]
    assert_loads("out", tied_model(1))


def test_a_copy_of_one_step_needs_no_other_folder_and_a_damaged_one_is_not_copied(store, tmp_path, run):
    first, second, _ = (save(store, {"base": weights(0), "top": weights(n)}, n, writers=2) for n in (1, 2, 3))
    assert any(path.startswith(first.name) for path in second.manifest.shards)
    assert run("copy", ".", "archive", "--step", "2")[0] == 0
    assert "already contains" in run("copy", second.name, "archive")[1]
    flip(shards(tmp_path / first.name)[0], -1)
    assert run("copy", ".", "archive")[0] == 1
    assert os.listdir("archive") == [second.name]
    same(resume(CheckpointStore("archive")), (2, {"base": weights(0), "top": weights(2)}))
