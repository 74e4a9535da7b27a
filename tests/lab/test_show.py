"""The demo's fault schedule, and what the demo does when the job does not recover."""

from __future__ import annotations

import math
import time

import pytest

from ftkit.lab.demo.show import stage
from ftkit.lab.faults.plan import Fault
from ftkit.lab.faults.strikes import Lasting, run_faults


class FakeJob:
    """A fake job that quickly recovers from any fault except `stuck_after`."""

    def __init__(self, *, stuck_after: str = "") -> None:
        self.trouble = ""
        self.lasting = Lasting()
        self.done: list[tuple[str, int]] = []
        self._stuck_after = stuck_after
        self._well_at = math.inf if stuck_after == "start" else 0.0

    def look(self) -> None:
        self.lasting.take_back()

    def ready_for(self, _: Fault) -> bool:
        return not self.lasting and time.monotonic() >= self._well_at

    def strike(self, fault: Fault) -> str:
        self._do(fault.kind, fault.victim)
        if fault.lasting:
            self.lasting.add(fault.lasting, str(fault.victim), lambda: self._do("thaw", fault.victim))
        return str(fault)

    def _do(self, what: str, victim: int) -> None:
        self.done.append((what, victim))
        self._well_at = math.inf if what == self._stuck_after else time.monotonic() + 0.05


def short(*, seed: int = 0, kill: bool = True, freeze: bool = True) -> list[Fault]:
    return stage(seed, seconds=0.3, groups=3, lease_ttl=0.02, kill=kill, freeze=freeze)


def test_the_demo_kills_one_group_then_freezes_and_resumes_another() -> None:
    job = FakeJob()
    strikes, skipped = run_faults(job, short())
    (killed, frozen) = (strike.fault.victim for strike in strikes)
    assert job.done == [("kill", killed), ("freeze", frozen), ("thaw", frozen)]
    assert (skipped, job.trouble) == (0, "")
    assert all(strike.text == str(strike.fault) for strike in strikes)


@pytest.mark.parametrize("seed", range(5))
def test_each_fault_hits_a_different_group(seed: int) -> None:
    assert len({fault.victim for fault in short(seed=seed)}) == 2


def test_the_seed_determines_the_fault_times() -> None:
    assert short(seed=3) == short(seed=3)
    assert len({short(seed=seed)[0].at for seed in range(10)}) > 5


@pytest.mark.parametrize(("kill", "freeze"), [(False, True), (True, False), (False, False)])
def test_each_fault_can_be_disabled(kill: bool, freeze: bool) -> None:
    job = FakeJob()
    run_faults(job, short(kill=kill, freeze=freeze))
    assert [what for what, _ in job.done] == [*["kill"] * kill, *["freeze", "thaw"] * freeze]


@pytest.mark.parametrize(("after", "num"), [("start", 0), ("kill", 1)])
def test_a_job_that_does_not_recover_ends_the_demo_with_the_reason(after: str, num: int) -> None:
    """No fault is injected until all groups train together, at the start and after each fault."""
    job, begun = FakeJob(stuck_after=after), time.monotonic()
    strikes, skipped = run_faults(job, short(), patience_s=0.2)
    assert (len(strikes), skipped) == (num, 2 - num)
    assert job.trouble.startswith("the job did not recover within 0.2 s before ")
    assert time.monotonic() - begun > 0.2
