"""The text formatting of a chaos report."""

from __future__ import annotations

from ftkit.lab.faults.plan import Fault
from ftkit.lab.faults.strikes import Strike
from ftkit.lab.oracle.judge import judge
from scripts.chaos_report import ChaosReport, as_bars, as_text
from tests.lab.job import healthy, history_of


def result() -> ChaosReport:
    """Return a report of ten seconds at two steps per second, with a 2 s pause after a kill at 4 s."""
    fault = Fault(at=4.0, kind="kill", victim=1)
    return ChaosReport(
        ok=True,
        seed=7,
        trouble="",
        goodput=0.8,
        steps=16,
        fault_free_steps_per_s=2.0,
        seconds=10.0,
        num_skipped=0,
        begun=100.0,
        strikes=[Strike(fault=fault, at=104.0, text="kill <1>", longest_pause_s=2.0)],
        commits=[i / 2 for i in range(20) if not 4 <= i / 2 < 6],
        growth=[],
        etcd_bytes=[20480, 40960],
        verdict=judge(history_of(healthy())),
        folder="/run",
    )


def test_the_bar_chart_shows_a_pause_as_a_gap_above_its_fault() -> None:
    _, bars, marks = as_bars(result()).splitlines()
    assert bars == "  ████  ████"
    assert marks.rstrip() == "      ^"


def test_the_report_shows_pauses_growth_and_goodput() -> None:
    text = as_text(result())
    assert "2.00 s  kill <1>" in text
    assert "etcd database size: 20 KiB and then 40 KiB" in text
    assert "goodput 80.0 %: 16 steps in 10 s, 2.0 steps/s before the faults" in text
