"""The long chaos tests, which run with `make nightly-chaos` or `pytest -m long`."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from ftkit.lab.faults.kinds import DEFAULT, OF_THREE, PARTITIONS, STAGES, TAKES_TWO
from ftkit.lab.faults.netns import missing
from tests.support.chaos_script import chaos

LONG_S = 840.0
pytestmark = [pytest.mark.long, pytest.mark.timeout(LONG_S + 60), pytest.mark.usefixtures("fork_server")]

KILLS = [kind for kind in DEFAULT if kind.startswith(("kill", "lose-machine")) and kind != "kill-keeper"]


def run(folder: Path, *words: object) -> dict:
    """Run the chaos script and return its JSON report."""
    done = chaos(
        *words, "--calm", 5, "--turmoil", 0, "--patience", 300, "--out", folder, "--json", timeout_s=LONG_S
    )
    assert done.stdout, done.stderr[-3000:]
    report: dict = json.loads(done.stdout)
    return report


def check(report: dict, num: int) -> None:
    """Assert that all planned faults were injected and that no guarantee was violated."""
    broken = [v for o in report["verdict"]["outcomes"] for v in o["violations"]]
    assert report["ok"], (report["trouble"], broken[:10], report["folder"])
    assert len(report["strikes"]) == num
    assert all(o["checked"] for o in report["verdict"]["outcomes"])


@pytest.mark.parametrize("groups", [2, 5])
def test_a_job_survives_each_fault_kind_in_turn(tmp_path: Path, groups: int) -> None:
    """With two groups, faults that take out two groups are skipped, because one must keep the state."""
    kinds = [kind for kind in (*DEFAULT, "nan") if groups > 2 or kind not in TAKES_TWO]
    words = ("--groups", groups, "--count", len(kinds), "--every", 2, "--faults", ",".join(kinds))
    report = run(tmp_path, *words, "--seed", groups, "--max-pause", 60)
    check(report, len(kinds))
    assert sorted(s["fault"]["kind"] for s in report["strikes"]) == sorted(kinds)


def test_three_etcd_servers_lose_one_the_leader_and_the_majority(tmp_path: Path) -> None:
    """The servers also require a password, and their authentication tokens expire."""
    kinds = (*OF_THREE, "etcd-expire-token", "etcd-full", "etcd-freeze", "revoke-all", "net-silent", "kill")
    words = ("--count", 2 * len(kinds), "--every", 2, "--etcd-servers", 3, "--etcd-auth")
    check(run(tmp_path, *words, "--faults", ",".join(kinds), "--max-pause", 60), 2 * len(kinds))


def test_a_job_survives_partitions_between_hosts(tmp_path: Path) -> None:
    why_not = missing()
    if why_not:
        pytest.skip(why_not)
    words = ("--groups", 4, "--count", 2 * len(PARTITIONS), "--every", 2, "--faults", ",".join(PARTITIONS))
    check(run(tmp_path, *words, "--max-pause", 60), 2 * len(PARTITIONS))


def test_groups_of_two_ranks_survive_faults(tmp_path: Path) -> None:
    """A fault hits one rank of a group or all of them, and the ranks of a group always fail together."""
    kinds = [*KILLS, "raise", "raise-in-update", "freeze", "freeze-trainer", "blink", "drain", "kill-keeper"]
    words = ("--nproc-per-group", 2, "--count", len(kinds), "--every", 2, "--faults", ",".join(kinds))
    check(run(tmp_path, *words, "--max-pause", 60), len(kinds))


@pytest.mark.parametrize(("groups", "sizes"), [(2, "2"), (3, "2,2,1")])
def test_sharded_groups_survive_kills(tmp_path: Path, groups: int, sizes: str) -> None:
    """The groups shard the model over two ranks each, or over different numbers of ranks."""
    kinds = [kind for kind in KILLS if groups > 2 or kind not in TAKES_TWO]
    if "," in sizes:
        kinds.remove("kill-in-save")  # not every group writes a checkpoint if their sizes differ
    words = ("--groups", groups, "--nproc-per-group", sizes, "--train=--shard", "--count", len(kinds))
    check(run(tmp_path, *words, "--every", 2, "--faults", ",".join(kinds), "--max-pause", 60), len(kinds))


@pytest.mark.parametrize("ranks", [1, 2])
def test_joiners_survive_kills_in_each_stage(tmp_path: Path, ranks: int) -> None:
    """The joiner and its source die in each stage. An unsharded state is too large for a snapshot."""
    kinds = [*STAGES, "kill-joiner", "kill-source", "kill-in-closing", "kill-in-meeting", "drain", "freeze"]
    words = ("--groups", 3, "--nproc-per-group", ranks, "--count", len(kinds))
    words += ("--train=--width 256 --layers 2" + " --shard" * (ranks > 1),)
    check(run(tmp_path, *words, "--every", 2, "--faults", ",".join(kinds), "--max-pause", 60), len(kinds))
    assert any('"rehearsed"' in path.read_text() for path in (tmp_path / "journal").glob("*.jsonl"))


def test_a_job_survives_a_random_fault_plan(tmp_path: Path) -> None:
    """Random faults are injected for 90 seconds, including in the middle of a recovery."""
    done = chaos("--seconds", 90, "--seed", 1, "--out", tmp_path, timeout_s=LONG_S)
    assert done.returncode == 0, done.stdout + done.stderr


def test_diverged_weights_are_detected(tmp_path: Path) -> None:
    """A bit flip in one member's memory raises no error, so the history checker must detect it."""
    report = run(tmp_path, "--groups", 2, "--count", 1, "--every", 1, "--faults", "corrupt")
    assert not report["ok"]
    wrong = [o["name"] for o in report["verdict"]["outcomes"] if o["violations"]]
    assert "one state per version" in wrong


def test_a_replica_with_bad_gradients_is_excluded_and_its_replacement_joins(tmp_path: Path) -> None:
    """The checks also show that the members have stayed equal, and have used each sample once."""
    check(
        run(tmp_path, "--groups", 3, "--count", 2, "--every", 1, "--faults", "nan-gradients,huge-gradients"),
        2,
    )
    assert sum("exit code 76" in log.read_text() for log in tmp_path.rglob("launch-*.log")) == 2
