"""Tests of the event log's storage: it is bounded, loses nothing else, and never makes a caller wait."""

from __future__ import annotations

import random
import threading
from pathlib import Path

import pytest

from ftkit.checkpoint.storage import Storage
from ftkit.core.goodput import Totals
from ftkit.errors import StorageError
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.folder import EtcdFolder
from ftkit.etcd.keys import JobKeys
from ftkit.telemetry import event_log
from ftkit.telemetry.event_log import Event, LogWriter, read, tidy
from tests.conftest import wait_until


class Disk(Storage):
    """A directory that does not wait for the disk, and fails at a chosen write or deletion."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.fails_in = -1

    def _count(self) -> None:
        self.fails_in -= 1
        if self.fails_in == 0:
            raise StorageError("the store is down")

    def write(self, path, parts):
        self._count()
        super().write(path, parts, durable=False)

    def delete(self, path):
        self._count()
        super().delete(path)


def events(num: int, text: str = "") -> list[Event]:
    return [Event(time=1000.0 + number, kind="exit", text=text) for number in range(num)]


def write(folder, *batch: Event, limit: int = event_log.DIRECTORY_BYTES) -> None:
    """Write events as one keeper would."""
    writer = LogWriter(lambda: folder, limit)
    writer.add(*batch)
    writer.tidy_soon()
    writer.close(0.0)
    writer.start()
    writer.close(60.0)


def test_small_files_are_merged_without_losing_an_event(tmp_path: Path) -> None:
    for event in events(300):
        write(Disk(tmp_path), event)
    assert read(Disk(tmp_path)) == (events(300), [])
    assert len(list((tmp_path / "events").iterdir())) < 32


def test_two_keepers_may_merge_the_same_files(tmp_path: Path) -> None:
    class Overtaken(Disk):
        def read(self, path):
            tidy(Disk(tmp_path), event_log.DIRECTORY_BYTES)
            return super().read(path)

    for event in events(20):
        event_log.write(Disk(tmp_path), [event])
    tidy(Overtaken(tmp_path), event_log.DIRECTORY_BYTES)
    assert read(Disk(tmp_path)) == (events(20), [])


def test_the_log_in_etcd_is_bounded_and_says_that_it_has_lost_events(etcd_url: str, job: str) -> None:
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        folder, written = EtcdFolder(etcd, JobKeys(job)), events(4000, "x" * 1000)
        write(folder, *written, limit=event_log.ETCD_BYTES)
        assert 1_000_000 < sum(folder.list("events").values()) < 2_500_000
        found, warnings = read(folder)
    kept = [event for event in found if event.kind == "exit"]
    assert kept == written[-len(kept) :]
    assert warnings == ["the log has reached its size limit and lost events"]


@pytest.mark.parametrize("fails_in", [1, 2, 9, 17])
def test_a_merge_that_is_interrupted_loses_and_repeats_nothing(tmp_path: Path, fails_in: int) -> None:
    disk = Disk(tmp_path)
    for event in events(16):
        event_log.write(disk, [event])
    disk.fails_in = fails_in
    with pytest.raises(StorageError):
        tidy(disk, 10**6)
    assert read(disk) == (events(16), [])


def test_a_reader_misses_nothing_while_a_keeper_merges(tmp_path: Path) -> None:
    class Overtaken(Disk):
        def list(self, folder):
            found = super().list(folder)
            write(Disk(tmp_path), events(16)[-1])
            return found

    for event in events(15):
        write(Disk(tmp_path), event)
    assert read(Overtaken(tmp_path)) == (events(16), [])


def test_routine_totals_are_thinned_but_not_those_around_a_fault(tmp_path: Path) -> None:
    """A month of totals would otherwise push the faults out of the log."""
    written = [Event(time=float(n), kind="progress", totals=Totals(productive_s=n)) for n in range(16)]
    written[7] = Event(time=7.0, kind="exit")
    for event in written:
        write(Disk(tmp_path), event)
    assert [event.time for event in read(Disk(tmp_path))[0]] == [0, 6, 7, 8, 9, 15]


def test_a_failed_write_is_repeated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_log, "_RETRY_S", 0.01)
    disk = Disk(tmp_path)
    disk.fails_in = 1
    writer = LogWriter(lambda: disk, 10**6)
    writer.start()
    writer.add(*events(3))
    wait_until(lambda: read(disk)[0] == events(3), 30, "the second attempt")
    writer.close(30.0)


@pytest.mark.parametrize(("num_failures", "num_warnings"), [(1, 0), (2, 1), (3, 1)])
def test_only_a_failed_retry_gets_a_warning(tmp_path, monkeypatch, caplog, num_failures, num_warnings):
    """At a healthy start, a keeper may try to write before the first member has locked the directory."""
    monkeypatch.setattr(event_log, "_RETRY_S", 0.01)
    errors = [StorageError("it has no owner.json")] * (1 + num_failures)  # The first call writes nothing.

    def open_folder():
        if errors:
            raise errors.pop()
        return Disk(tmp_path)

    writer = LogWriter(open_folder, 10**6, warns=True)
    writer.add(*events(3))
    writer.start()
    wait_until(lambda: read(Disk(tmp_path))[0] == events(3), 30, "the last attempt")
    writer.close(30.0)
    assert sum(record.levelname == "WARNING" for record in caplog.records) == num_warnings


def test_a_store_that_hangs_blocks_no_caller_and_fills_no_memory(tmp_path: Path) -> None:
    answers = threading.Event()
    writer = LogWriter(lambda: answers.wait() and Disk(tmp_path), 10**8)
    writer.start()
    writer.add(*events(30_000))
    writer.close(0.01)
    answers.set()
    writer.close(60.0)
    found, warnings = read(Disk(tmp_path))
    assert found[:-1] == events(20_000)
    assert "lost events" in warnings[0]


def test_damage_and_newer_formats_are_reported_and_other_files_are_left_alone(tmp_path: Path) -> None:
    write(Disk(tmp_path), *events(2))
    folder = tmp_path / "events"
    newer = b'{"time":2000,"kind":"eclipse","new_field":1}\n{"time":2001,"kind":"to'
    (folder / "v1-0-0000000002000-a.ndjson").write_bytes(random.Random(0).randbytes(20) + b"\n" + newer)
    others = [folder / "v2-anything", folder / "notes.txt"]
    for path in others:
        path.write_text("kept")
    found, warnings = read(Disk(tmp_path))
    assert found == [*events(2), Event(time=2000.0, kind="eclipse")]
    assert ["cannot be read" in warnings[0], "newer format" in warnings[1]] == [True, True]
    tidy(Disk(tmp_path), 0)
    assert all(path.exists() for path in others)


def test_the_first_format_stays_readable(tmp_path: Path) -> None:
    (tmp_path / "events").mkdir()
    line = '{"time":1.5,"kind":"quorum","step":3,"quorum":2,"members":{"t0":"a"},"hosts":{"t0":"h"}}\n'
    (tmp_path / "events" / "v1-0-0000000001500-0123456789ab.ndjson").write_text(line)
    expected = Event(time=1.5, kind="quorum", step=3, quorum=2, members={"t0": "a"}, hosts={"t0": "h"})
    assert read(Disk(tmp_path)) == ([expected], [])
