"""The cases that need Ray's classes but no cluster. test_ray.py runs them in its sandbox."""

import os
from types import SimpleNamespace
from unittest import mock

import pytest
import ray.train

import ftkit
from ftkit.errors import AlreadyFinished, ConfigError, Left, StorageError
from ftkit.manager import adapter_interface
from ftkit.process.exit_code import note_final_save
from ftkit.ray import WORKER_ENV, FtkitConfig

ETCD = "127.0.0.1:2379"


@pytest.fixture(autouse=True)
def _worker(monkeypatch):
    """Make this process look like the third of four workers."""
    context = SimpleNamespace(get_world_rank=lambda: 2, get_world_size=lambda: 4)
    monkeypatch.setattr(ray.train, "get_context", lambda: context)
    with mock.patch.dict(os.environ, WORKER_ENV["env_vars"]):
        yield


def settings_in(context):
    with mock.patch.dict(os.environ), context():
        return ftkit.config.Settings.resolve()


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({}, "needs `etcd`"),
        ({"etcd": ETCD, "replica_id": "a"}, "remove `replica_id`"),
        ({"etcd": ETCD, "timeout": "soon"}, "timeout=soon"),
        ({"etcd": ETCD, "backend": "nccl"}, "backend"),
    ],
)
def test_a_wrong_setting_is_refused_in_the_driver(settings, message):
    """In a worker, the error would be repeated `max_failures` times."""
    with pytest.raises(ConfigError, match=message):
        FtkitConfig(**settings)


def test_the_driver_needs_neither_the_files_nor_the_interfaces_of_the_workers():
    FtkitConfig(etcd=ETCD, etcd_ca_cert="/only/on/workers.pem", etcd_user="name", bind="ib7")


def test_a_worker_is_a_whole_replica_whatever_variables_it_inherits():
    os.environ.update(RANK="2", WORLD_SIZE="4", FTKIT_REPLICA_ID="host")
    found = settings_in(FtkitConfig(etcd=ETCD, checkpoint_dir="saved").train_func_context)
    assert (found.replica_id, found.group_world_size, found.expected_replicas) == ("trainer-2", 1, 4)
    assert found.checkpoint_dir == os.path.abspath("saved")


def test_the_workers_of_one_fit_share_a_run_and_a_token_and_the_next_fit_has_others():
    config = FtkitConfig(etcd=ETCD)
    first, second = config.train_func_context, config.train_func_context
    one, same, other = map(settings_in, (first, first, second))
    assert one.run_id == same.run_id != other.run_id
    assert one.token == same.token != other.token


def test_an_argument_overrides_a_workers_variable_which_overrides_the_default():
    os.environ.update(FTKIT_RUN_ID="variable", FTKIT_TOKEN="variable")
    found = settings_in(FtkitConfig(etcd=ETCD, run_id="argument").train_func_context)
    assert (found.run_id, found.token) == ("argument", "variable")


def test_ray_neither_displays_nor_exports_the_token():
    config = FtkitConfig(etcd=ETCD, token="dummy-secret")
    assert "dummy-secret" not in f"{config!r} {config.to_dict()} {config._repr_html_()}"


def test_an_embedded_etcd_is_refused_on_a_second_machine(monkeypatch):
    """Each machine would start its own etcd, and train its own model."""
    context = FtkitConfig(etcd="embedded").train_func_context
    monkeypatch.setattr("socket.gethostname", lambda: "elsewhere")
    with pytest.raises(ConfigError, match="trainer-2 runs on elsewhere"):
        settings_in(context)


def test_a_late_worker_succeeds_and_a_drained_one_is_restarted():
    context = FtkitConfig(etcd=ETCD).train_func_context
    with context():
        raise AlreadyFinished(0)
    with pytest.raises(Left), context():
        raise Left("drained")


def test_a_missing_final_checkpoint_fails_the_worker():
    """A script reports this with its exit code, which Ray never sees."""
    with pytest.raises(StorageError, match="final checkpoint"), FtkitConfig(etcd=ETCD).train_func_context():
        note_final_save("saved", 2)


def test_an_open_manager_is_closed_and_a_missing_worker_env_is_reported(caplog):
    context = FtkitConfig(etcd=ETCD).train_func_context
    with context(), ftkit.Manager(alone=True):
        pass
    assert not [record for record in caplog.records if record.name == "ftkit.ray"]
    os.environ.update(dict.fromkeys(WORKER_ENV["env_vars"], "true"))
    with context():
        manager = ftkit.Manager(alone=True)
    assert adapter_interface(manager).closed
    assert "worker_runtime_env=ftkit.ray.WORKER_ENV" in caplog.text
