"""Unit tests of the keeper's components."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator
from multiprocessing import connection
from typing import Any, ClassVar

import pytest

from ftkit.core import events as ev
from ftkit.core.exits import Failure, Kind
from ftkit.core.model import Policy, Quorum, QuorumMember, Version
from ftkit.errors import KeeperError
from ftkit.keeper import messages as msg
from ftkit.keeper.admission import difference, own_config
from ftkit.keeper.core_driver import take_together
from ftkit.keeper.etcd_watcher import StalenessDetector
from ftkit.keeper.linux import open_pidfd, send_signal
from ftkit.keeper.liveness import LivenessMonitor
from ftkit.keeper.processes import exit_status
from ftkit.keeper.progress import (
    ProgressReader,
    ProgressWriter,
    RankProgress,
    StepPhase,
    make_progress_memory,
    progress_path,
)
from ftkit.keeper.replica_group import ReplicaGroup
from ftkit.keeper.stats import derive, describe_behind


def hello(rank: int, **more) -> msg.Hello:
    return msg.Hello(rank=rank, pid=100 + rank, host="h", transport=f"t{rank}", **more)


def test_a_pidfd_never_refers_to_another_process() -> None:
    """This must also work in conda-forge's Python, which has no pidfd functions."""
    with subprocess.Popen(["sleep", "60"]) as process:
        descriptor = open_pidfd(process.pid)
        assert not os.get_inheritable(descriptor)
        send_signal(descriptor, signal.SIGKILL)
        assert process.wait() == -signal.SIGKILL
    with pytest.raises(ProcessLookupError):
        send_signal(descriptor, signal.SIGTERM)
    os.close(descriptor)
    with pytest.raises(ProcessLookupError):
        open_pidfd(process.pid)


def test_consecutive_changes_are_batched_without_reordering():
    """The core handles a batch in one call. Otherwise it could not keep up with thousands of members."""
    change = [ev.Changed("members", str(i), None, i) for i in range(4)]
    news = deque([change[0], change[1], ev.Tick(), change[2], ev.Held(None, member=False), change[3]])
    got = [take_together(news) for _ in range(6)]
    assert got == [change[:2], [ev.Tick()], [change[2]], [ev.Held(None, member=False)], [change[3]], []]


class TestGroup:
    def test_the_group_requests_a_quorum_when_all_its_ranks_do(self):
        group = ReplicaGroup(2, "a", "i")
        assert group.joined(hello(0, rendezvous="r")) is None
        assert not group.complete
        assert group.joined(hello(1)) is None
        group.hear(0, ev.Want(version=Version(2, 5)))
        assert group.take_events() == []
        group.hear(1, ev.Want(version=Version(2, 4), failed="lost a peer", shrink_only=True))
        assert group.take_events() == [ev.Want(version=Version(2, 4), failed="lost a peer", shrink_only=True)]
        assert group.take_events() == [], "the event is returned only once"
        group.offered()
        group.hear(0, ev.Want(version=Version(3, 9)))
        assert group.take_events() == [], "the other rank has not asked again"

    def test_one_ranks_request_survives_an_offer_to_the_running_ranks(self):
        """The next quorum is offered to all ranks, but a rank that left the running one needs another."""
        group = ReplicaGroup(2, "a", "i")
        group.joined(hello(0))
        group.joined(hello(1))
        group.hear(0, ev.Want(version=Version(7, 1), failed="peer died"))
        group.offered()
        group.hear(1, ev.Want(version=Version(7, 1)))
        assert group.take_events() == [ev.Want(version=Version(7, 1), failed="peer died")]

    def test_the_group_is_in_a_quorum_when_all_its_ranks_are(self):
        group = ReplicaGroup(2, "a", "i")
        group.joined(hello(0))
        group.joined(hello(1))
        group.hear(0, ev.Entered(3, Version(3, 8)))
        assert group.take_events() == []
        group.hear(1, ev.Entered(3))
        assert group.take_events() == [ev.Entered(3)]
        group.hear(1, ev.Entered(3, Version(3, 8)))
        assert group.take_events() == [ev.Entered(3, Version(3, 8))]

    def test_out_of_range_and_duplicate_ranks_are_refused(self):
        group = ReplicaGroup(1, "a", "i")
        assert "outside" in group.joined(hello(1))
        assert group.joined(hello(0)) is None
        assert "already" in group.joined(hello(0))

    def test_the_newest_quorum_that_a_rank_runs_in_counts(self):
        group = ReplicaGroup(2, "a", "i")
        quorums = [Quorum(id=i, members=(QuorumMember("a", "i", Version(0, 0)),)) for i in (3, 4)]
        group.joined(hello(0, running=quorums[0]))
        group.joined(hello(1, running=quorums[1]))
        assert group.ready().running == quorums[1]

    def test_the_group_leaves_when_all_its_ranks_have_left(self):
        group = ReplicaGroup(2, "a", "i")
        group.goodbyes[0] = ev.Goodbye(version=Version(1, 3), planned=True)
        assert group.goodbye() is None
        failed = ev.Goodbye(version=Version(1, 2), how="gave up", failure=Failure(Kind.GAVE_UP), planned=True)
        group.goodbyes[1] = failed
        assert group.goodbye() == failed


class TestStaleness:
    @pytest.fixture(autouse=True)
    def detector(self) -> None:
        self.is_fresh, self.refreshed = False, 0
        self._detector = StalenessDetector(5.0)

    def refresh(self) -> None:
        self.is_fresh, self.refreshed = False, self.refreshed + 1

    def check(self, age_s: float, now: float) -> ev.Silence | None:
        return self._detector.check(age_s, now, refresh=self.refresh, is_fresh=lambda: self.is_fresh)

    def test_the_view_stays_stale_until_the_watches_have_caught_up(self):
        """I3: a keep-alive may be answered before the watch has delivered the missed changes."""
        assert self.check(4.9, 0.0) is None
        assert self.check(5.1, 1.0) == ev.Silence(True)
        assert self.check(6.0, 2.0) is None
        assert self.refreshed == 0
        assert self.check(0.1, 3.0) is None
        assert self.check(0.1, 3.1) is None
        assert self.refreshed == 1
        self.is_fresh = True
        assert self.check(0.1, 3.2) == ev.Silence(False)
        assert self.check(0.1, 3.3) is None

    def test_a_refresh_interrupted_by_a_second_outage_does_not_count(self):
        self.check(9.0, 0.0)
        self.check(0.0, 1.0)
        assert self.refreshed == 1
        self.check(9.0, 20.0)
        self.is_fresh = True
        assert self.check(0.0, 21.0) is None
        assert self.refreshed == 2
        assert self.check(0.0, 21.1) is None
        self.is_fresh = True
        assert self.check(0.0, 21.2) == ev.Silence(False)

    def test_a_suspended_process_has_a_stale_view_even_if_its_lease_is_renewed(self):
        """I3: the lease thread may renew the lease before the staleness check runs."""
        assert self.check(0.1, 0.0) is None
        assert self.check(0.1, 0.5) is None
        assert self.check(0.0, 20.0) == ev.Silence(True, stood_still=True)
        assert self.check(0.0, 20.1) is None
        self.is_fresh = True
        assert self.check(0.0, 20.2) == ev.Silence(False)


class TestConfig:
    BASE: ClassVar[dict[str, Any]] = {
        "policy": Policy(min_replicas=2),
        "group_world_size": 1,
        "digest_every": 50,
        "token": None,
        "fingerprint": "f",
        "layout": ("w 1",),
    }

    def test_equal_settings_agree(self):
        assert difference(own_config(**self.BASE), own_config(**self.BASE)) is None

    @pytest.mark.parametrize(
        ("change", "words"),
        [
            ({"policy": Policy(min_replicas=3)}, "min_replicas is 3 here and 2 in the job"),
            ({"policy": Policy(min_replicas=2, max_replicas=4)}, "max_replicas is 4 here and 0 in the job"),
            ({"policy": Policy(min_replicas=2, outage_grace=50.5)}, "outage_grace is 50.5 here and 60 in"),
            ({"policy": Policy(min_replicas=2, takeover_after=99)}, "takeover_after is 99 here and 90 in"),
            ({"group_world_size": 4}, "group_world_size is 4 here"),
            ({"digest_every": 0}, "digest_every is 0 here and 50 in the job"),
            ({"planned_batch": True, "policy": Policy(max_replicas=2)}, "planned_batch is on here and off"),
            ({"token": "t"}, "token differs"),
            ({"fingerprint": "g", "layout": ("w 1", "b 2")}, "b 2 here, no such tensor in the job"),
            ({"fingerprint": "g", "layout": ()}, "fingerprint"),
        ],
    )
    def test_a_difference_is_named(self, change, words):
        ours = own_config(**{**self.BASE, **change})
        assert words in difference(ours, own_config(**self.BASE))

    def test_tokens_are_compared_by_digest_only(self):
        ours = own_config(**{**self.BASE, "token": "one"})
        theirs = own_config(**{**self.BASE, "token": "two"})
        assert "token" in difference(ours, theirs)
        assert "one" not in repr(ours)

    def test_a_layout_too_large_for_etcd_is_omitted(self):
        layout = tuple(f"layer.{i}.weight [1024, 1024] float32" for i in range(20_000))
        assert own_config(**{**self.BASE, "layout": layout}).layout == ()


@pytest.fixture
def memory() -> Iterator[str]:
    """Yield the path of shared progress memory for two ranks."""
    descriptor = make_progress_memory(2)
    yield progress_path(descriptor)
    os.close(descriptor)


class TestProgress:
    def test_any_keeper_can_read_a_ranks_progress(self, memory: str):
        first, writer = ProgressReader(memory), ProgressWriter(memory, 1)
        noted = RankProgress(0, Version(2, 7), StepPhase.COMPUTE, 1, 0.25, 2, 9, 7, 4, 5)
        writer.write(noted)
        assert noted.mark == 1
        assert first.read(1) == noted
        assert first.read(0).mark == 0
        first.close()
        second = ProgressReader(memory)
        writer.write(noted)
        assert second.read(1).mark == 2
        writer.close()
        second.close()

    @pytest.mark.slow
    def test_a_read_during_a_write_sees_the_fields_that_do_not_change(self, memory: str):
        """A hung rank's watchdog keeps writing, and any other value of `since` would count as progress."""
        code = (
            "import sys; from ftkit.keeper.progress import ProgressWriter, RankProgress\n"
            "writer, progress = ProgressWriter(sys.argv[1], 0), RankProgress(since=5.0, section=b'eval')\n"
            "for _ in range(500_000): writer.write(progress)"
        )
        reader, seen = ProgressReader(memory), set()
        with subprocess.Popen([sys.executable, "-c", code, memory]) as rank:
            while rank.poll() is None and reader.read(0).mark < 2:
                time.sleep(0.001)
            while rank.poll() is None or not seen:
                progress = reader.read(0)
                seen.add((progress.since, progress.section))
        reader.close()
        assert seen == {(5.0, b"eval")}

    def test_a_rank_without_a_slot_is_refused(self, memory: str):
        with pytest.raises(KeeperError, match="no slot"):
            ProgressWriter(memory, 10_000)
        with pytest.raises(KeeperError, match="cannot be opened"):
            ProgressWriter("/proc/self/fd/9999", 0)

    def test_writing_progress_is_cheap(self, memory: str):
        """A rank writes its progress several times per step."""
        writer = ProgressWriter(memory, 0)
        best = min(self.time_of(writer) for _ in range(20))
        assert best < 20e-6  # A write takes about 1 µs, but the machine may be busy.
        writer.close()

    def time_of(self, writer: ProgressWriter) -> float:
        progress, begun = RankProgress(), time.perf_counter()
        for _ in range(100):
            writer.write(progress)
        return (time.perf_counter() - begun) / 100

    def test_stats_are_averaged_over_the_steps_since_the_last_report(self):
        before = RankProgress(mark=1, committed=10)
        after = RankProgress(mark=9, version=Version(3, 20), phase=StepPhase.VOTING, committed=20)
        stats = derive("a", "i", before, 4.0, after)
        assert stats.steps_per_s == 2.5
        assert (stats.epoch, stats.step, stats.committed, stats.phase) == (3, 20, 20, "voting")

    def test_the_rank_for_which_its_group_waits_is_named(self):
        def rank(phase: StepPhase, since: float, step: int = 5) -> RankProgress:
            return RankProgress(mark=1, version=Version(3, step), phase=phase, since=since)

        waits, works = rank(StepPhase.VOTING, 88.0), rank(StepPhase.COMPUTE, 80.0)
        expected = "the others have waited 12 s for rank 1 (compute)"
        assert describe_behind([waits, works, waits], set(), 100.0) == expected
        assert describe_behind([waits, works, waits], set(), 89.0) == "", "that long is usual"
        assert describe_behind([works, works, None, RankProgress()], set(), 100.0) == "", "a long step"
        assert "rank 2 is suspended" in describe_behind([works, works, works], {2}, 100.0)


@pytest.mark.slow
class TestLiveness:
    @pytest.fixture(autouse=True)
    def event_loop(self) -> Iterator[None]:
        self.loop = asyncio.new_event_loop()
        yield
        self.loop.close()

    def run(self, seconds: float) -> None:
        self.loop.run_until_complete(asyncio.sleep(seconds))

    def wait_until(self, condition):
        """Run the event loop until the condition is true."""
        deadline = time.monotonic() + 20
        while not (found := condition()):
            assert time.monotonic() < deadline
            self.run(0.01)
        return found

    def monitor(self, progress=lambda _: None, on_end=None, **limits):
        self.seen = []
        settings = {"freeze_grace": 0.2, "progress_timeout": None} | limits
        on_end = on_end or self.see
        return LivenessMonitor(
            self.loop, on_end, self.see, lambda how: self.see(None, how), read=progress, **settings
        )

    def see(self, rank, what):
        self.seen.append((rank, what))

    def child(self, code: str) -> subprocess.Popen[str]:
        child = subprocess.Popen(
            [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        assert child.stdout.readline() == "ready\n"
        return child

    def test_an_exit_is_detected_with_its_code(self):
        """Other processes can read the exit status only while the process is a zombie."""
        monitor = self.monitor()
        code = "import sys; sys.stdin.read(); sys.exit(7)"
        child = subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE)
        assert monitor.add(0, child.pid)
        child.stdin.close()
        self.wait_until(lambda: self.seen)
        assert self.seen == [(0, "exit 7")]
        child.wait()
        assert exit_status(child.pid) == "ended"

    def test_an_exit_is_detected_before_the_memory_is_freed(self, memory: str):
        """The thread flags reveal the exit before the kernel has closed the process's files.

        On a busy machine the monitor may not run in that short time, so the test makes several attempts.
        A monitor that waited for the end of the process would fail in all of them.
        """
        assert any(self.sees_an_exit_early(memory, rank) for rank in range(5))

    def sees_an_exit_early(self, memory: str, rank: int) -> bool:
        reader = ProgressReader(memory)
        code = f"""if True:
            from ftkit.keeper.progress import ProgressWriter
            writer = ProgressWriter({memory!r}, {rank})
            memory = [bytearray(b"x" * (1 << 20)) for _ in range(700)]
            print("ready", flush=True)
            input()
        """
        child = self.child(code)
        open_then: list[bool] = []
        files = child.stdout.fileno()

        def on_end(rank, how):
            open_then.append(not connection.wait([files], 0))
            self.see(rank, how)

        monitor = self.monitor(on_end=on_end, freeze_grace=1, mutex=reader.mutex)
        monitor.add(rank, child.pid)
        self.run(0.7)  # By now the monitor is waiting on the mutex and has timed out once.
        assert not self.seen
        child.kill()
        self.wait_until(lambda: self.seen)
        child.wait()
        self.run(0.2)
        child.communicate()
        assert self.seen == [(rank, "SIGKILL")]
        reader.close()
        return open_then == [True]

    def test_a_thread_exit_is_not_mistaken_for_a_process_exit(self, memory: str):
        reader = ProgressReader(memory)
        code = f"""if True:
            import threading
            from ftkit.keeper.progress import ProgressWriter
            thread = threading.Thread(target=ProgressWriter, args=({memory!r}, 0))
            thread.start()
            thread.join()
            print("ready", flush=True)
            input()
        """
        child = self.child(code)
        monitor = self.monitor(mutex=reader.mutex)
        monitor.add(0, child.pid)
        self.run(0.7)
        assert not self.seen
        child.kill()
        self.wait_until(lambda: self.seen)
        assert self.seen == [(0, "SIGKILL")]
        child.communicate()
        reader.close()

    def test_a_suspension_is_reported_after_the_grace_period_and_so_is_the_resume(self):
        monitor = self.monitor()
        child = subprocess.Popen(["sleep", "30"])
        monitor.add(0, child.pid)
        child.send_signal(19)
        self.wait_until(lambda: self.seen)
        child.send_signal(18)
        self.wait_until(lambda: len(self.seen) == 2)
        monitor.kill()
        self.wait_until(lambda: len(self.seen) == 3)
        assert self.seen == [(0, True), (0, False), (0, "SIGKILL")]
        child.wait()

    def test_computing_too_long_is_a_hang_but_waiting_for_peers_is_not(self):
        progress = {
            0: RankProgress(mark=5, phase=StepPhase.COMPUTE),
            1: RankProgress(mark=5, phase=StepPhase.VOTING, pending=1),
        }
        monitor = self.monitor(progress=progress.get, progress_timeout=0.3)
        children = [subprocess.Popen(["sleep", "30"]) for _ in range(2)]
        for rank, child in enumerate(children):
            monitor.add(rank, child.pid)
        rank, how = self.wait_until(lambda: self.seen)[0]
        assert (rank, "hung" in how) == (None, True)
        for child in children:
            child.wait()
        self.wait_until(lambda: len(self.seen) == 3)

    @pytest.mark.parametrize(("retry", "hangs"), [("none", False), ("current", True), ("past", False)])
    def test_short_waits_count_as_progress_except_during_a_retry(self, retry, hangs):
        """A long evaluation with collectives must survive, but not a hung rank whose salvager regroups."""
        since = 1.0 if retry == "past" else 0.0
        readings = [RankProgress(phase=StepPhase.COMPUTE, pending=n % 2, since=since) for n in range(12)]
        waiting = RankProgress(phase=StepPhase.WAITING)
        monitor = self.monitor(lambda _: readings.pop() if readings else waiting, progress_timeout=0.35)
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
            monitor.add(0, child.pid)
            if retry != "none":
                monitor.note_retry()
            self.wait_until(lambda: self.seen or not readings)
        assert any("hung" in what for _, what in self.seen) == hangs

    def test_a_process_that_is_not_on_this_host_cannot_be_watched(self):
        monitor = self.monitor()
        assert not monitor.add(0, 2**22 + 1)
        assert not monitor.reports(0)
