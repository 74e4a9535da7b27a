"""Short runs of scripts/chaos.py on a real job. `make nightly-chaos` runs the long versions."""

from __future__ import annotations

import json
import os
import runpy
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from ftkit.checkpoint.store import CheckpointStore
from ftkit.config import Settings
from ftkit.etcd.embedded import find_etcd
from ftkit.lab.journal import Line
from tests.conftest import wait_until
from tests.support.chaos_script import SCRIPT, chaos


@pytest.mark.timeout(180)
@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_a_job_loses_nothing_under_injected_faults(tmp_path: Path) -> None:
    """Real trainers and etcd get a kill between vote and update, and faults that need no restart."""
    kinds = ["kill-in-update", "flip-bit", "net-reset", "revoke-all", "kill-keeper", "etcd-compact"]
    words = ("--groups", 2, "--count", 6, "--calm", 1.5, "--every", 0.5, "--max-pause", 60)
    done = chaos(*words, "--faults", ",".join(kinds), "--turmoil", 0.3, "--out", tmp_path, "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert report["ok"]
    assert report["trouble"] == ""
    assert sorted(s["fault"]["kind"] for s in report["strikes"]) == sorted(kinds)
    faults = [json.loads(line) for line in (tmp_path / "journal" / "chaos.jsonl").read_text().splitlines()]
    assert [f["phase"] for f in faults if f.get("phase")].count("update") == 1
    assert (tmp_path / "pace.svg").read_text().count("<title>") == 6
    assert report["steps"] > 0
    assert report["verdict"]["num_violations"] == 0
    assert all(o["checked"] for o in report["verdict"]["outcomes"])
    assert json.loads((tmp_path / "report.json").read_text()) == report
    again = chaos("--out", tmp_path)
    assert again.returncode == 2
    assert "another run" in again.stderr


@pytest.mark.timeout(180)
@pytest.mark.extended
@pytest.mark.usefixtures("fork_server")
def test_a_job_survives_a_kill_while_a_replica_writes_its_share_of_a_checkpoint(tmp_path: Path) -> None:
    words = ("--groups", 2, "--count", 1, "--calm", 1.5, "--every", 0.5, "--faults", "kill-in-save")
    done = chaos(*words, "--out", tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert '"phase": "save"' in (tmp_path / "journal" / "chaos.jsonl").read_text()
    checkpoints = CheckpointStore(str(tmp_path / "checkpoints")).checkpoints()
    assert checkpoints
    assert not any(checkpoint.problem for checkpoint in checkpoints)


@pytest.mark.timeout(180)
@pytest.mark.extended
@pytest.mark.usefixtures("fork_server")
@pytest.mark.parametrize(("kinds", "is_equal"), [("kill-in-backward,lose-all", True), ("nan", False)])
def test_the_planned_batch_must_reach_the_weights_of_an_undisturbed_run(
    tmp_path: Path, kinds: str, is_equal: bool
) -> None:
    """A NaN reaches all replicas alike, so only the comparison of the weights can notice it."""
    words = (
        "--groups",
        2,
        "--count",
        len(kinds.split(",")),
        "--calm",
        1.5,
        "--every",
        0.5,
        "--faults",
        kinds,
    )
    done = chaos("--planned-batch", *words, "--max-pause", 60, "--out", tmp_path, "--json")
    assert done.returncode == (0 if is_equal else 1), done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert report["verdict"]["ok"]
    assert len(report["strikes"]) == len(kinds.split(","))
    assert report["weights"]["ok"] == is_equal
    assert "the largest difference" in report["weights"]["detail"]


@pytest.mark.slow
def test_a_plan_can_be_printed_without_running_it() -> None:
    one, two = chaos("--plan", "--seed", 7), chaos("--plan", "--seed", 7)
    assert one.returncode == 0, one.stderr
    assert one.stdout == two.stdout
    assert " replica " in one.stdout
    assert "kill-in-vote" in chaos("--kinds").stdout


@pytest.mark.slow
def test_partitions_are_skipped_with_a_reason_without_network_namespaces(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("etcd", "etcdctl"):
        (tmp_path / name).symlink_to(find_etcd().with_name(name))
    monkeypatch.setenv("PATH", str(tmp_path))  # without iproute2
    done = chaos("--plan", "--seconds", 300)
    assert done.returncode == 0
    assert "part-" not in done.stdout
    assert "skipped: part-halves needs network namespaces: the `ip` command" in done.stderr
    refused = chaos("--faults", "part-data")
    assert refused.returncode == 2
    assert "part-data needs network namespaces" in refused.stderr


@pytest.mark.slow
def test_an_unknown_fault_exits_with_code_2_and_no_traceback() -> None:
    done = chaos("--faults", "earthquake")
    assert done.returncode == 2
    assert "earthquake" in done.stderr
    assert "--etcd-servers 3" in chaos("--faults", "etcd-lose-leader").stderr
    assert "Traceback" not in done.stderr


def test_the_soak_runs_both_kinds_of_batch_with_the_default_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(SCRIPT.parent)
    words = [
        "make",
        "--dry-run",
        "--no-print-directory",
        "nightly-soak-shrinking",
        "nightly-soak-planned",
        "--old-file=.venv/.installed",
        "VENV=.venv",
        "ARGS=",
    ]
    output = subprocess.run(words, cwd=SCRIPT.parents[1], capture_output=True, text=True, check=True).stdout
    jobs = [line for line in output.splitlines() if "scripts/chaos.py" in line]
    assert ["--planned-batch" in job for job in jobs] == [False, True]
    assert all("--default-settings" in job for job in jobs)
    args, default = runpy.run_path(str(SCRIPT))["arguments"](["--default-settings"]), Settings.resolve({})
    assert (args.lease_ttl, args.timeout) == (default.lease_ttl, default.timeout)
    assert args.max_pause > default.timeout
    assert args.patience > 11 * default.timeout, "a hang between two steps ends only after ten timeouts"


@pytest.mark.timeout(180)
@pytest.mark.extended
@pytest.mark.usefixtures("fork_server")
def test_a_run_fails_if_a_healthy_replica_exits_without_an_error(tmp_path: Path) -> None:
    """The replica gets a SIGTERM that is not in the fault log, leaves cleanly and is started again."""
    words = ("--groups", 2, "--count", 4, "--calm", 1.5, "--every", 2, "--faults", "net-reset")
    with ThreadPoolExecutor() as pool:
        running = pool.submit(chaos, *words, "--out", tmp_path, "--json")
        wait_until((tmp_path / "journal" / "chaos.jsonl").exists, 120)
        start = (tmp_path / "journal" / "trainer-1.0.jsonl").read_text().strip().splitlines()[0]
        os.kill(json.loads(start)["pid"], signal.SIGTERM)
        done = running.result()
    assert done.returncode == 1, done.stdout + done.stderr
    assert "left the job although no fault had hit it" in json.loads(done.stdout)["trouble"]


def test_the_audit_notices_a_missed_a_misplaced_and_an_invented_fault() -> None:
    audit = runpy.run_path(str(SCRIPT.with_name("chaos_audit.py")))
    kill = audit["Injected"](Line(type="fault", kind="SIGKILL", replica="a", monotonic=50.0), ("crash",))
    right = {"time": 1050.1, "replica": "a", "others": [], "kind": "crash", "cause": ""}

    def verdicts(*entries: dict) -> list[str]:
        return [text.split()[0] for text in audit["compare"]([kill], list(entries), 1000.0)]

    assert verdicts(right) == []
    assert verdicts() == ["missed"]
    assert verdicts(right, right | {"time": 1051.0}) == ["invented"]
    for wrong in ({"replica": "b"}, {"kind": "lost"}, {"time": 1500.0}):
        assert verdicts(right | wrong) == ["missed", "invented"]


def test_the_audit_excuses_only_faults_that_really_overlap() -> None:
    audit = runpy.run_path(str(SCRIPT.with_name("chaos_audit.py")))

    def fault(kind: str, at: float, *must: str, replica: str = "") -> object:
        return audit["Injected"](Line(type="fault", kind=kind, replica=replica, monotonic=at), must)

    def verdicts(faults: list, *entries: tuple[str, float], recoveries: tuple = ()) -> list[str]:
        rows = [{"time": at, "replica": "a", "others": [], "kind": kind, "cause": ""} for kind, at in entries]
        return [text.split()[0] for text in audit["compare"](faults, rows, 0.0, recoveries)]

    outages = [fault("etcd-freeze", 50, "etcd"), fault("revoke-all", 60, "lease", "etcd")]
    assert verdicts(outages, ("etcd", 52)) == []
    assert verdicts(outages, ("etcd", 52), recoveries=[("a", 58)]) == ["missed"]
    loss = [fault("lose-all", 50, "total loss")]
    assert verdicts(loss, ("total loss", 45), ("total loss", 51)) == ["invented"]
    twice = [fault("SIGKILL", 50, "lost"), fault("SIGKILL", 57, "lost")]
    assert verdicts(twice, ("lost", 41), ("lost", 57.1)) == []
    assert verdicts(twice, ("lost", 57.1)) == ["missed"]
    wipe = fault("etcd-wipe", 50, "wipe")
    assert verdicts([wipe, *loss], ("total loss", 50)) == ["missed"]
    one, all_ = fault("SIGKILL", 51, replica="a").line, fault("lose-all", 51).line
    assert [audit["_unless_overtaken"](wipe, [kill]).must for kill in (one, all_)] == [("wipe",), ()]


@pytest.mark.extended
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("fork_server")
def test_the_report_names_the_injected_faults_after_total_losses(tmp_path: Path) -> None:
    faults = ["--faults=kill,lose-all,lose-all-and-etcd", "--count=3", "--every=2", "--turmoil=0", "--calm=3"]
    done = chaos("--audit", "--groups=2", "--lease-ttl=5", *faults, "--out", tmp_path, timeout_s=550)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "entries for 7 faults to name" in done.stdout


@pytest.mark.parametrize(
    ("lost", "is_true"),
    [
        ({"failures": 209, "checkpoints": 27}, True),
        ({"failures": 182, "checkpoints": 27}, True),
        ({"failures": 236}, False),
        ({"failures": 150, "checkpoints": 27}, False),
    ],
)
def test_only_the_time_of_checkpoints_may_be_missing_from_the_journals(lost, is_true):
    audit = runpy.run_path(str(SCRIPT.with_name("chaos_audit.py")))
    assert audit["agrees"](lost, 209) == is_true
