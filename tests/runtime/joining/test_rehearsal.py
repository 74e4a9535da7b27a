"""A replica that starts into a running job runs one step by itself, without a trace or a pause."""

from __future__ import annotations

import re
import signal
from collections.abc import Callable

import pytest

from tests.runtime.cluster import Cluster
from tests.support.job_status import status
from tests.support.rehearsing import SCRIPT, is_undisturbed, rehearse_and_join, rows, start, train_on

pytestmark = pytest.mark.slow


@pytest.fixture
def c(cluster: Callable[..., Cluster], etcd_url: str) -> Cluster:
    made = cluster(etcd_url, lease_ttl=10, expected_replicas=1, digest_every=1)
    made.trainer = SCRIPT
    return made


@pytest.mark.parametrize(
    ("loop", "num_ranks"), [("gathers", 1), ("by_hand", 1), ("gan", 1), ("sharded", 2), ("prepared", 2)]
)
@pytest.mark.usefixtures("changed_command")
def test_the_job_trains_on_during_a_slow_first_step(c: Cluster, loop: str, num_ranks: int) -> None:
    """The joiner then has the same state, and no sample is lost or doubled."""
    _, (new, *_) = rehearse_and_join(c, loop, num_ranks)
    if loop not in ("gan", "prepared"):
        assert rows(new, "mean")[0] == {"mean": 0.0}, "after its rehearsal, it gets the peers' last average"
        assert {"mean": 0.5} in new.rows()


@pytest.mark.usefixtures("changed_command")
def test_a_slow_rehearsal_is_shown_is_no_hang_and_ends_after_sigterm(c: Cluster) -> None:
    c.env |= {"FTKIT_TIMEOUT": "2", "FTKIT_HANG_GRACE": "0.5"}
    (old,), (new,) = start(c)

    def seconds() -> int:
        found = re.search(r"rehearsing its first step for (\d+) s", str(status(c)["members"]))
        return int(found[1]) if found else 0

    c.wait(lambda: seconds() >= 3, "the status to show the rehearsal's time", [old, new])
    new.signal(signal.SIGTERM)
    train_on(c, old, 20)
    (c.folder / "go").touch()
    assert new.process.wait(30) == 0
    assert is_undisturbed(old)
    assert not old.commits(n=2)


@pytest.mark.parametrize(
    ("args", "settings", "how"),
    [
        (["--raises"], {}, "raised MemoryError while rehearsing its first step"),
        ([], {"progress_timeout": 1}, "hung in its rehearsal"),
    ],
)
@pytest.mark.usefixtures("changed_command")
def test_a_replica_that_cannot_complete_a_step_never_joins(
    c: Cluster, args: list[str], settings: dict, how: str
) -> None:
    (old,), (new,) = start(c, *args, **settings)
    if args:
        (c.folder / "go").touch()
    assert new.process.wait(30)
    c.wait(lambda: how in str(status(c)["departed"]), "the status to show the failure", [old])
    assert is_undisturbed(old)
    assert len(old.events("configured")) == 1


@pytest.mark.parametrize(("loop", "settings"), [("joins", {}), ("starts", {}), ("plain", {"rehearse": 0})])
@pytest.mark.usefixtures("changed_command")
def test_a_script_that_may_keep_its_position_does_not_rehearse(c: Cluster, loop: str, settings: dict) -> None:
    """A loop such as `range(manager.start_step(), n)` would otherwise count from an outdated step."""
    _, (new,) = start(c, "--loop", loop, **settings)
    assert new.events("healed")
    assert rows(new, "backward")[0]["place"] == [0, 2]


def test_a_replica_that_the_job_needs_joins_at_once(c: Cluster) -> None:
    c.env |= {"FTKIT_MIN_REPLICAS": "2", "FTKIT_EXPECTED_REPLICAS": "2"}
    first, second = c.start_all(2)
    second.signal(signal.SIGKILL)
    again = c.start("trainer-1")
    c.wait(lambda: again.commits(), "the restarted replica to train", [first, again])
    assert not any(group.events("rehearsed") for group in c.groups)


@pytest.mark.parametrize("args", [[], ["--breaks"]])
@pytest.mark.usefixtures("changed_command")
def test_a_job_that_ends_during_a_rehearsal_leaves_no_outdated_result(c: Cluster, args: list[str]) -> None:
    """The script would otherwise continue after its loop, and might save the copy as the final model."""
    (old,), (new,) = start(c, *args)
    c.finish([old])
    (c.folder / "go").touch()
    assert new.process.wait(30) == 0
    assert not rows(new, "done")
    assert "nothing is left to do" in new.stderr()


@pytest.mark.parametrize(("args", "has_finished"), [([], False), (["--shuts-down"], False), ([], True)])
@pytest.mark.usefixtures("changed_command")
def test_a_replica_that_stops_early_in_its_rehearsal_fails(
    c: Cluster, args: list[str], has_finished: bool
) -> None:
    """With exit code 0, no launcher would restart it. That code is right only if the job has finished."""
    (old,), (new,) = start(c, "--loop", "impatient", *args)
    if has_finished:
        c.finish([old])
    (c.folder / "go").touch()
    assert new.process.wait(30) == (0 if has_finished else 1), new.stderr()
    if not has_finished:
        assert "break only if optimizer.committed" in new.stderr()
        train_on(c, old, 5)


@pytest.mark.parametrize(
    "then", ["save", *(pytest.param(then, marks=pytest.mark.extended) for then in ("evaluate", "ask"))]
)
@pytest.mark.usefixtures("changed_command")
def test_the_code_after_the_loop_never_gets_the_model_of_a_rehearsal(c: Cluster, then: str) -> None:
    (old,), (new,) = start(c, "--loop", "impatient", "--then", then)
    (c.folder / "go").touch()
    assert new.process.wait(60) == 1
    assert "break only if optimizer.committed" in new.stderr()
    assert not rows(new, "done")
    train_on(c, old, 5)


@pytest.mark.usefixtures("changed_command")
def test_a_joiner_may_break_out_of_a_loop_that_its_peers_have_left(c: Cluster) -> None:
    """It could otherwise never reach the loop in which the job trains."""
    old, new = start(c, "--loop", "phases")
    (c.folder / "go").touch()
    c.wait_together(old + new)


@pytest.mark.usefixtures("changed_command")
def test_the_log_names_a_replica_that_compiles_within_the_quorum(c: Cluster) -> None:
    old = c.start("trainer-0", "--loop", "compiled")
    c.wait(lambda: old.commits(), "the job to train", [old])
    rehearsing = c.start("trainer-1", "--loop", "compiled", "--waits")
    c.wait_together([old, rehearsing])
    assert "torch.compile" not in old.stderr()
    c.wait_together([old, rehearsing, c.start("trainer-2", "--loop", "compiled", "--waits", rehearse=0)])
    assert re.search(r"waited for trainer-2, which has spent \S+ s in torch.compile", old.stderr())
