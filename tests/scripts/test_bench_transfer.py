"""`bench transfer` on a small state reports all metrics, and they are consistent with each other."""

from __future__ import annotations

import argparse
import json

import pytest

from ftkit.errors import FtkitError
from scripts.bench import transfer
from scripts.bench.cli import main

pytestmark = pytest.mark.usefixtures("fork_server")


@pytest.mark.slow
@pytest.mark.extended
def test_every_method_reports_its_metrics(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["transfer", "--json", "--sizes", "8", "--reps", "1"]) == 0
    result = json.loads(capsys.readouterr().out)
    found = {row["method"]: row for row in result["results"]}
    assert set(found) >= {*transfer.OURS}
    for row in result["results"]:
        assert row["size_mib"] == 8
        assert row["gb_s"] > 0
        assert row["ratio_to_raw1"] > 0
        assert row["gb_s_min"] <= row["gb_s"] <= row["gb_s_max"]
        assert {"extra_memory_source", "extra_memory_receiver", "source_cpu_ratio"} <= set(row)
    assert found["raw1"]["ratio_to_raw1"] == 1.0
    views, over_gloo, joiners = result["sent"]
    assert views["sent_bytes"] <= 4_200_000
    assert over_gloo["sent_bytes"] <= 4_200_000
    assert 1.0 <= joiners["sent_sizes"] <= 1.3


@pytest.mark.slow
def test_a_size_that_does_not_fit_is_skipped_with_a_note(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A benchmark that runs out of memory and is killed would report nothing."""
    monkeypatch.setattr(transfer, "available_memory", lambda: 100 << 20)
    assert main(["transfer", "--sizes", "8"]) == 0
    assert "8 MiB skipped" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.extended
def test_a_method_that_fails_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer, "OURS", ("raw1", "carrier pigeon"))
    with pytest.raises(FtkitError, match="carrier pigeon has failed: KeyError"):
        transfer.measure(argparse.Namespace(sizes=[1], reps=1), lambda _: None)


@pytest.mark.parametrize("words", [["--sizes", "big"], ["--sizes", "0"]])
def test_sizes_must_be_numbers(words: list[str]) -> None:
    with pytest.raises(SystemExit):
        main(["transfer", *words])
