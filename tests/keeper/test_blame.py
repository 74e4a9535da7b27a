"""A keeper records the rank and the host that have failed, and names none that it cannot know."""

import signal
import time

import pytest

from ftkit.checkpoint.storage import Storage
from ftkit.core import events as ev
from ftkit.core.exits import Failure, Kind
from ftkit.dashboard.account import account
from ftkit.etcd.folder import EtcdFolder
from ftkit.keeper.messages import Hello
from ftkit.keeper.progress import StepPhase
from ftkit.keeper.replica_group import ReplicaGroup
from ftkit.telemetry.event_log import read
from tests.conftest import wait_until
from tests.keeper.conftest import alive


def two_ranks(world, second_host, **settings):
    first = world.start("a", incarnation="i", group_world_size=2, more={"host": "near"}, **settings)
    more = {"address": first.wait("up")["value"]["address"], "host": second_host}
    if second_host != "near":
        more["pids"] = "elsewhere"
    second = world.start("a", rank=1, incarnation="i", group_world_size=2, more=more, **settings)
    for rank in (first, second):
        rank.wait("Welcome")
    return first, second


def logged(world, kind):
    def find():
        return [e for e in read(EtcdFolder(world.etcd, world.keys))[0] if e.kind == kind and e.failure]

    return wait_until(find, 30, f"the event {kind}")[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "kind", "error"),
    [(("exit", 1), Kind.CRASH, ""), (("raise", "hardware", "ECC error"), Kind.HARDWARE, "ECC error")],
)
def test_a_failure_on_another_host_names_that_host(world, command, kind, error):
    two_ranks(world, "far")[1].do(*command)
    event = logged(world, "exit")
    assert (event.failure, event.error) == (Failure(kind, "far", 1, 0), error)
    assert [host.host for host in account([event]).hosts] == ["far"]
    assert wait_until(lambda: world.get(world.keys.departed_of("a")), 30)["failure"]["host"] == "far"


@pytest.mark.slow
@pytest.mark.parametrize(("second_host", "blamed"), [("near", ("near", 0)), ("far", ("", None))])
def test_a_rank_without_progress_is_blamed_only_if_it_cannot_be_waiting(world, second_host, blamed):
    first, second = two_ranks(world, second_host, progress_timeout=2)
    if second_host == "near":
        second.do("mark", StepPhase.WAITING, 0)
        second.keeper_pid()
    first.do("mark", StepPhase.COMPUTE, 0)
    assert logged(world, "exit").failure == Failure(Kind.HANG, *blamed, 0)


@pytest.mark.slow
def test_a_suspended_rank_is_blamed_for_the_hang_of_the_others(world):
    first, second = two_ranks(world, "near", progress_timeout=3, freeze_grace=0.2)
    second.kill(signal.SIGSTOP)
    first.do("mark", StepPhase.COMPUTE, 0)
    assert logged(world, "exit").failure == Failure(Kind.HANG, "near", 1, 0)


@pytest.mark.slow
def test_a_keeper_kills_no_rank_of_a_group_that_has_died_of_another_cause(own_world, own_etcd):
    """The launcher would take that SIGKILL for the cause, and count it against a healthy host.

    A launcher that gives up a suspended rank, and the keeper of a rank that waits for it, reach
    `progress_timeout` together. Here the frozen etcd keeps the keeper alive beyond that limit.
    """
    first, second = two_ranks(own_world, "far", progress_timeout=1)
    keeper = first.keeper_pid()
    own_etcd.freeze()
    second.kill()
    first.wait("Refused")
    first.do("mark", StepPhase.COMPUTE, 0)
    time.sleep(3)
    assert first.process.poll() is None
    assert alive(keeper)
    own_etcd.thaw()
    assert logged(own_world, "exit").failure.host == "far"


def test_a_rank_that_only_reports_a_broken_connection_is_not_the_origin():
    """Its report may overtake the news of the death that has broken the connection."""
    group = ReplicaGroup(3, "a", "i")
    for rank in range(3):
        group.joined(Hello(rank=rank, pid=1, host=f"h{rank}", transport=""))
    group.leave(0, ev.Goodbye(failure=Failure(Kind.OUTSIDE)))
    assert group.origin().failure == Failure(Kind.OUTSIDE)
    death = ev.Died("SIGKILL", failure=group.locate(Kind.CRASH, [1]))
    assert group.origin(death).failure == Failure(Kind.CRASH, "h1", 1)
    group.leave(2, ev.Goodbye(failure=Failure(Kind.SCRIPT, rank=2, error="KeyError")))
    assert group.origin(death).failure == Failure(Kind.SCRIPT, "h2", 2, error="KeyError")


@pytest.mark.slow
@pytest.mark.parametrize("is_configured", [True, False])
def test_the_keeper_opens_the_store_as_the_script_does_or_warns_once(world, tmp_path, capfd, is_configured):
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "owner.json").touch()
    more = {"fsspec": {"dir": {"path": str(tmp_path), "target_protocol": "file"}} if is_configured else {}}
    (rank,) = world.train("a", checkpoint_dir="dir://run", more=more)
    (tmp_path / "run" / "events").mkdir()
    rank.do("entered", 1, [1, 1])
    rank.keeper_pid()
    if is_configured:
        wait_until(lambda: read(Storage(tmp_path / "run"))[0], 30, "the stored events")
    else:
        rank.do("goodbye", True)
        rank.wait("Gone")
        world.close()
    assert capfd.readouterr().err.count("could not write the job's event log") == (not is_configured)
