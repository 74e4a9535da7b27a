"""Tests that the keeper, `ftkit status` and `ftkit doctor` warn long before etcd is full."""

from __future__ import annotations

import json
from contextlib import closing

import pytest

from ftkit.cli.main import main
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.embedded import EtcdServer
from tests.conftest import wait_until
from tests.keeper.conftest import World

QUOTA = 8 << 20


@pytest.fixture(scope="module")
def filling(tmp_path_factory):
    """Yield the URL of an etcd with a small quota, of which the history of one key uses about 60 %."""
    path = tmp_path_factory.mktemp("filling") / "data"
    with (
        EtcdServer(data_dir=path, extra=(f"--quota-backend-bytes={QUOTA}",)) as server,
        Etcd(EtcdSettings(endpoints=(server.url,))) as etcd,
    ):
        wait_until(lambda: etcd.put("/other", bytes(100_000)) and etcd.status()[0].db_size > 0.55 * QUOTA)
        yield server.url


def test_status_warns_and_names_the_remedy(filling, etcd_url, capsys):
    assert main(["status", "--etcd", filling]) == 0
    shown = capsys.readouterr().out
    assert "of 8 MiB" in shown
    assert "--auto-compaction-retention" in shown
    assert main(["status", "--etcd", etcd_url, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["warnings"] == []


def test_doctor_warns_and_names_the_remedy(filling, capsys):
    main(["doctor", "--etcd", filling, "--no-torch", "--json"])
    (space,) = (f for f in json.loads(capsys.readouterr().out)["findings"] if f["check"] == "etcd space")
    assert space["status"] == "warn"
    assert "of 8 MiB" in space["text"]
    assert "--auto-compaction-retention" in space["advice"]


@pytest.mark.slow
def test_the_keeper_warns_and_names_the_remedy(filling, job, capfd):
    with closing(World(job, filling)) as world:
        world.train("a")
        wait_until(lambda: "--auto-compaction-retention" in capfd.readouterr().err, 20)
