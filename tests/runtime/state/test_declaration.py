"""A declaration is equal if it says the same, and a difference names its keys."""

import argparse
import dataclasses
import datetime
import enum
import functools
import sys
from pathlib import Path

import hydra
import msgspec
import numpy as np
import pytest
import torch
from omegaconf import OmegaConf

import ftkit
from ftkit.config import Settings
from ftkit.core.declaration import Declaration, other_keys
from ftkit.core.experiment import (
    REVISION,
    Experiment,
    difference,
    for_checkpoint,
    judge_checkpoint,
    short_hash,
    slow_hash,
)
from ftkit.errors import CheckpointDirInUse, ConfigError
from ftkit.runtime.experiment import own_experiment
from ftkit.runtime.state.declaration import declare
from ftkit.runtime.state.trainings import Training


def differing(one, other, excluded=()):
    keys = other_keys(declare(one, excluded), declare(other, ()))
    return [key.removeprefix("the key ") for key in keys]


@dataclasses.dataclass
class Optimizer:
    lr: float = 0.1
    betas: tuple[float, float] = (0.9, 0.99)


@dataclasses.dataclass
class Config:
    data: Path = Path("books")
    optimizer: Optimizer = dataclasses.field(default_factory=Optimizer)


class Loss(enum.Enum):
    L1 = torch.nn.L1Loss()
    L2 = torch.nn.MSELoss()


PLAIN = {"optimizer": {"betas": [0.9, 0.99], "lr": 0.1}, "data": "books"}


@pytest.mark.parametrize(
    "config",
    [
        Config(),
        argparse.Namespace(data="books", optimizer=Optimizer(lr=np.float64(0.1))),
        OmegaConf.create(PLAIN),
        OmegaConf.structured(Config),
    ],
)
def test_each_kind_of_config_says_the_same(config):
    assert differing(config, PLAIN) == []
    assert differing(config, PLAIN | {"optimizer": {"lr": 0.2, "betas": [0.9, 0.99]}}) == ["optimizer.lr"]


def test_no_two_different_values_are_taken_for_the_same():
    middle = torch.zeros(5000)
    middle[2500] = 1  # A tensor's text leaves this out.
    values = [
        *(None, "None", True, False, 0, 1, "1", 0.1, 0.1 + 1e-12, float("inf"), float("nan"), "", [], [[]]),
        *([1, 2], [2, 1], [[1], 2], {3}, {"a": 1}, {"a": 2}, [{"a": 1}], [[{"a": 2}]], [[{"a": 3}]]),
        *(Loss.L1, Loss.L2, torch.float16, torch.bfloat16, torch.nn.ReLU, torch.nn.GELU, torch.relu, b"x"),
        *(torch.zeros(5000), middle, datetime.timedelta(1), datetime.timedelta(2), range(3), range(4)),
        *("abfs://one@account/x", "abfs://two@account/x", "https://h/?key=1", "https://h/?key=2"),
    ]
    assert len({short_hash(declare({"x": value}, ())) for value in values}) == len(values)


def test_an_option_differs_that_only_its_class_or_its_name_selects():
    l1, l2 = (dataclasses.make_dataclass(name, [])() for name in ("L1", "L2"))
    assert differing({"loss": l1}, {"loss": l2}) == ["loss.__class__"]
    assert differing({"loss": {"l1": {}}}, {"loss": {"l2": {}}}) == ["loss.l1", "loss.l2"]


def test_a_key_with_a_dot_hides_no_nested_key():
    assert differing({"a.b": 1, "a": {"b": 2}}, {"a.b": 3, "a": {"b": 2}}) == ["a.b"]


def test_a_key_that_only_one_has_differs():
    assert differing({"a": 1}, {"b": 1}) == ["a", "b"]
    assert differing({}, {"a": None}) == ["a"]


def test_an_excluded_key_covers_the_keys_below_it_also_in_an_earlier_declaration():
    def config(n):
        return {"log": {"dir": n, "every": n}, "log_level": n, "callbacks": [{"dir": n, "patience": 3}]}

    assert differing(config(1), config(2), ["log", "callbacks.0.dir", "absent"]) == ["log_level"]
    assert differing(config(1), config(2), "log_level") == ["callbacks.0.dir", "log.dir", "log.every"]


def test_credentials_may_be_renewed_and_no_secret_gets_a_fast_hash():
    def config(secret):
        url = f"https://me:{secret}@store/train.tar?part=1&sig={secret}"
        return {"hub_token": secret, "wandb": {"key": secret}, "db": {"password": secret}, "urls": [url]}

    assert declare(config("hunter2"), ()) == declare(config("renewed"), ())
    doubtful = {"token": "hunter2", "dsn": "host=db password=hunter2", "eos_token": "<end of text>"}
    assert differing(doubtful, {key: f"{value}!" for key, value in doubtful.items()}) == sorted(doubtful)
    assert not {*declare(doubtful, ()).hashes.values()} & {*map(short_hash, doubtful.values())}


def test_an_edit_in_hydra_s_folder_differs_and_its_timestamps_need_not_be_resolved(tmp_path):
    (tmp_path / "loss").mkdir()
    (tmp_path / "config.yaml").write_text(
        "defaults: [{loss: plain}, _self_]\n"
        "out: ${hydra:runtime.output_dir}\nresume: ???\nw: ${loss.smoothing}"
    )

    def composed(smoothing):
        (tmp_path / "loss" / "plain.yaml").write_text(f"smoothing: {smoothing}")
        with hydra.initialize_config_dir(str(tmp_path), version_base=None):
            return hydra.compose("config")

    first = declare(composed(0.1), ["out"])
    assert other_keys(declare(composed(0.2), ["out"]), first) == ["the key loss.smoothing", "the key w"]
    with pytest.raises(ConfigError, match=r"the key out of config cannot be compared.*config_exclude_keys"):
        declare(composed(0.1), ())


@dataclasses.dataclass(init=False)
class Quantization:
    method: str = "bits"

    def __init__(self, kind):
        self.kind, self._cache, self.log = kind, kind, sys.stderr


def test_a_dataclass_s_other_attributes_count_unless_the_other_side_is_of_release_0_9():
    ours, theirs = ({"part": Quantization(kind)} for kind in ("nf4", "fp4"))
    assert differing(ours, theirs) == ["part.kind"]
    hashes = declare(ours, ["part.kind"]).hashes
    old = msgspec.convert({"hashes": hashes}, Declaration)
    assert other_keys(declare(ours, ()), old) == other_keys(old, declare(ours, ())) == []
    assert other_keys(declare(ours, ()), Declaration(hashes, (), ())) == ["the key part.kind"]


def looped():
    config = {}
    config["self"] = config
    return config


@pytest.mark.parametrize(
    ("config", "excluded", "text"),
    [
        ("config.yaml", (), "must be a mapping.*not str"),
        (Config, (), "must be a mapping"),
        (None, ["name"], "no effect without config"),
        ({}, [1], "must be names"),
        ({"model": {"net": torch.nn.Linear(1, 1)}}, (), "the key model.net .* holds a Linear"),
        ({"f": [lambda: 1]}, (), "the key f .* holds a function"),
        ({"f": functools.partial(max, 1)}, (), "the key f .* holds a partial"),
        (looped(), (), "RecursionError"),
        ({"files": dict.fromkeys(range(5000))}, (), "5000 keys"),
    ],
)
def test_what_cannot_be_compared_is_refused(config, excluded, text):
    with pytest.raises(ConfigError, match=text):
        declare(config, excluded)


def described(job, config):
    settings = Settings.resolve({}, job=job)
    return own_experiment(settings, [], Training(settings, declare(config, ())))


def test_a_declared_experiment_depends_on_no_argument_file_variable_or_trial(job, monkeypatch, tmp_path):
    first = described(job, PLAIN)
    (tmp_path / "other.py").write_text("os.environ['RATE']")
    monkeypatch.setattr(sys, "argv", [str(tmp_path / "other.py"), "--resume"])
    monkeypatch.setenv("RATE", "1")
    trial = pytest.importorskip("optuna").create_study().ask()
    trial.suggest_int("width", 1, 2)
    assert described(job, PLAIN) == first
    assert described(job, None).trial
    assert b"books" not in msgspec.json.encode(first)


@pytest.mark.parametrize(("ours", "theirs"), [(PLAIN, None), (None, PLAIN), ({}, None)])
def test_a_checkpoint_is_refused_if_only_one_side_declares(job, ours, theirs):
    verdict = judge_checkpoint(described(job, ours), for_checkpoint(described(job, theirs)))
    assert not verdict.is_same
    assert "only one of them has a config" in verdict.why


@pytest.mark.slow
def test_a_process_that_trains_alone_resumes_only_its_own_declaration(job, tmp_path):
    def train(config, steps):
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        trained = []
        with ftkit.Manager(alone=True, job=job, config=config, checkpoint_dir=tmp_path) as manager:
            model, optimizer = ftkit.prepare(manager, model, optimizer)
            for step in manager.steps(steps):
                optimizer.zero_grad()
                model(torch.ones(1)).backward()
                optimizer.step()
                trained.append(step)
        return trained

    assert [train({"data": "books"}, steps) for steps in (2, 3)] == [[0, 1], [2]]
    with pytest.raises(CheckpointDirInUse, match="in the key data"):
        train({"data": "code"}, 4)


@pytest.mark.parametrize(
    "make", [lambda: "x" * 10**7, lambda: [["x" * 10**7]], lambda: torch.zeros(1).expand(10**10)]
)
def test_a_huge_value_is_refused_by_its_key_without_being_read(make):
    with pytest.raises(ConfigError, match=r"the key data\.text .* more than 4,194,304"):
        declare({"data": {"text": make()}}, ())


def test_special_tokens_need_no_slow_hash_and_still_match_those_of_release_0_9():
    tokens = {"eos_token": "<|endoftext|>", "cls_token": "[CLS]", "mask_token": "<extra_id_0>"}
    before = slow_hash.cache_info()
    ours = Experiment(replica_id="a", revision=REVISION, config=declare(tokens, ()))
    assert slow_hash.cache_info() == before
    old = Declaration({key: slow_hash(key, repr(value)) for key, value in tokens.items()})
    assert not difference(ours, Experiment(replica_id="a", revision=1, config=old))
    old.hashes["cls_token"] = slow_hash("cls_token", "'<cls>'")
    assert "cls_token" in difference(ours, Experiment(replica_id="a", revision=1, config=old))
    assert "Tr0ub4dor" not in repr(declare({"bot_token": "<Tr0ub4dor3>", "token": "[CLS]"}, ()))
