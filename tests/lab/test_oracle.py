"""The history checker must catch a violation of each guarantee in a deliberately corrupted log."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from ftkit.cli.main import main
from ftkit.lab.collected import read
from ftkit.lab.journal import TORN, UNREADABLE, JournalReader
from ftkit.lab.oracle.judge import Judgement, as_text, judge
from tests.lab.job import Files, Row, attempt, end, find, healthy, history_of, row, written


def broken(verdict: Judgement) -> dict[str, list[str]]:
    """Return the violations by the name of the check."""
    return {o.name: [f"{v.where}: {v.text}" for v in o.violations] for o in verdict.outcomes if o.violations}


def step_of(replica: str, number: int, quorum_id: int) -> Callable[[Row], bool]:
    def wanted(r: Row) -> bool:
        return (r["type"], r["replica"], r.get("step"), r.get("epoch")) == (
            "step",
            replica,
            number,
            quorum_id,
        )

    return wanted


def drawn(replica: str, number: int) -> Callable[[Row], bool]:
    return lambda r: (r["type"], r["replica"], r.get("step")) == ("draw", replica, number)


def test_a_job_that_lost_and_healed_a_member_passes_all_checks() -> None:
    verdict = judge(history_of(healthy()), strict=True, max_pause_s=2.0)
    assert verdict.ok, as_text(verdict)
    assert (verdict.steps, verdict.processes, verdict.replicas) == (4, 3, ("a", "b"))
    assert as_text(verdict).endswith("no violation; 4 steps, 2 replicas, 3 processes")


def other_bits(files: Files) -> None:
    find(files, lambda r: r["type"] == "hash" and r["replica"] == "b" and r["version"] == "1-2")["sha256"] = (
        "x"
    )


def other_bits_at_the_end(files: Files) -> None:
    find(files, lambda r: r["type"] == "end" and r["replica"] == "b")["sha256"] = "x"


def a_step_skipped(files: Files) -> None:
    rows = files["a.0.jsonl"]
    rows[:] = [r for r in rows if r.get("step") != 2 and r.get("version") != "1-2"]


def a_step_repeated(files: Files) -> None:
    rows = files["a.0.jsonl"]
    at = rows.index(find(files, step_of("a", 2, 1)))
    rows.insert(at + 1, dict(rows[at]))


def a_heal_forgotten(files: Files) -> None:
    """Make b heal to step 1, so that its next commit skips steps."""
    find(files, lambda r: r.get("kind") == "healed")["step"] = 1


def a_version_of_another_step(files: Files) -> None:
    find(files, step_of("a", 2, 1))["version"] = "1-3"


def a_hole_in_the_lineage(files: Files) -> None:
    for rows in files.values():
        rows[:] = [r for r in rows if not (r.get("step") == 2 or r.get("version") == "1-2")]


def a_quorum_that_falls(files: Files) -> None:
    find(files, drawn("a", 4))["epoch"] = 1


def a_successor_in_the_same_quorum(files: Files) -> None:
    for r in files["b.0.jsonl"]:
        if r["pid"] == 3 and r.get("epoch") == 3:
            r["epoch"] = 1
            if "version" in r:
                r["version"] = "1-4"


def two_lists_of_members(files: Files) -> None:
    find(files, step_of("b", 2, 1))["members"] = ["b", "c"]


def a_commit_of_a_stranger(files: Files) -> None:
    for name in ("a", "b"):
        find(files, step_of(name, 2, 1))["members"] = ["a"]


def split_brain(files: Files) -> None:
    """Make b, partitioned instead of killed, continue in quorum 1 while a commits in quorum 2."""
    rows = files["b.0.jsonl"]
    at = next(i for i, r in enumerate(rows) if r["pid"] == 3)
    for number in (3, 4):
        rows[at:at] = attempt("b", 3.4 + number / 10, 1, number, "ab", [], pid=2)


def a_sample_twice(files: Files) -> None:
    find(files, drawn("a", 4))["samples"] = [0, 11]


def a_sample_lost(files: Files) -> None:
    find(files, drawn("a", 4))["samples"] = [11]


def nothing_drawn(files: Files) -> None:
    rows = files["b.0.jsonl"]
    rows.remove(find(files, drawn("b", 2)))


def a_log_missing(files: Files) -> None:
    del files["b.0.jsonl"]


def an_error_at_the_end(files: Files) -> None:
    find(files, lambda r: r["type"] == "end" and r["replica"] == "b")["error"] = "StepFailed('b: gave up')"


def a_death_that_nobody_ordered(files: Files) -> None:
    files["chaos.jsonl"] = [{"type": "fault", "kind": "SIGCONT", "pid": 7}, {"type": "over"}]


def a_long_wait(files: Files) -> None:
    for r in files["a.0.jsonl"]:
        if float(str(r["monotonic"])) >= 4.0:
            r["monotonic"] = float(str(r["monotonic"])) + 9


def a_lonely_commit(files: Files) -> None:
    """Leave the log unchanged: a commits step 3 alone, and the test requires at least two members."""


SEEDED = [
    (other_bits, "one state per version", "version 1-2 has 2 different states"),
    (other_bits_at_the_end, "one state per version", "version 3-4 has 2 different states"),
    (
        a_step_skipped,
        "committed steps rise by one",
        "a.0.jsonl:7: a (pid 1) commits step 3 directly after step 1",
    ),
    (a_step_repeated, "committed steps rise by one", "commits step 2 directly after step 2"),
    (a_heal_forgotten, "committed steps rise by one", "commits step 4 directly after step 1"),
    (a_version_of_another_step, "committed steps rise by one", "leads to version 1-3"),
    (a_hole_in_the_lineage, "committed steps rise by one", "nobody committed a step between 1 and 3"),
    (a_quorum_that_falls, "quorums only rise", "a (pid 1) went back to quorum 1 after quorum 2"),
    (a_successor_in_the_same_quorum, "quorums only rise", "or a later one (b.0.jsonl:6)"),
    (
        two_lists_of_members,
        "one list of members per quorum",
        "quorum 1 has members b, c here, but a, b at a.0.jsonl:3",
    ),
    (a_commit_of_a_stranger, "one list of members per quorum", "without being a member"),
    (
        split_brain,
        "nobody commits in a superseded quorum",
        "step 4 is committed in quorum 1, although quorum 2",
    ),
    (
        a_sample_twice,
        "each sample once per data epoch",
        "uses sample 0 again (use 2), first used at a.0.jsonl:2",
    ),
    (
        a_sample_lost,
        "each sample once per data epoch",
        "used 13 samples, but the data loader's position implies 14",
    ),
    (nothing_drawn, "each sample once per data epoch", "b logged no samples for step 2"),
    (an_error_at_the_end, "survivors never end with an error", "ended with StepFailed('b: gave up')"),
    (
        a_death_that_nobody_ordered,
        "survivors never end with an error",
        "b (pid 2) exited without an `end` line",
    ),
    (a_log_missing, "every member has a log", "b is a member of quorum 1, but its log is missing"),
    (a_long_wait, "waits are bounded", "a waited 9.5 s"),
    (a_lonely_commit, "at least 2 members", "step 3 is committed by 1 members"),
]


@pytest.mark.parametrize(("corrupt", "check", "words"), SEEDED, ids=lambda x: getattr(x, "__name__", None))
def test_a_violated_guarantee_is_detected(corrupt: Callable[[Files], None], check: str, words: str) -> None:
    """Each check must be shown to fail on a bad log."""
    files = healthy()
    corrupt(files)
    needed = 2 if corrupt is a_lonely_commit else 1
    verdict = judge(history_of(files), max_pause_s=5.0, min_replicas=needed)
    assert not verdict.ok
    found = broken(verdict)
    assert check in found, as_text(verdict)
    assert any(words in text for text in found[check]), found


def test_a_rank_may_fail_after_another_rank_of_its_group_is_killed_but_not_before() -> None:
    """The ranks of a group fail together."""
    files = healthy()
    sibling = [
        row("start", 0.0, "b", 9, rank=1),
        {**end("b", 3.3, "1-2", 8, pid=9), "rank": 1, "error": "alone"},
    ]
    files["b.1.jsonl"] = sibling
    check = "survivors never end with an error"
    assert check not in broken(judge(history_of(files)))
    sibling[1]["monotonic"] = 3.1
    assert "b/1 (pid 9) ended with alone" in str(broken(judge(history_of(files)))[check])


def test_a_rank_error_is_explained_by_a_rank_of_its_group_that_stopped_logging() -> None:
    """A rank that is killed externally logs nothing, and the other ranks of its group exit with an error."""
    files = healthy()
    files["chaos.jsonl"] = []
    sibling = [
        row("start", 0.0, "b", 9, rank=1),
        {**end("b", 3.3, "1-2", 8, pid=9), "rank": 1, "error": "connection reset by peer"},
    ]
    files["b.1.jsonl"] = sibling
    check = "survivors never end with an error"
    judgement = judge(history_of(files))
    assert check not in broken(judgement)
    assert "1 ended with another rank of their replica" in as_text(judgement)
    # The error is too early, in another group, or in the same rank.
    for other in ({"monotonic": 2.9}, {"replica": "c"}, {"rank": 0}):
        files["b.1.jsonl"] = [{**r, **other} for r in sibling]
        assert "ended with connection reset" in str(broken(judge(history_of(files)))[check]), other


def test_a_full_etcd_may_fail_a_joining_replica_but_not_a_member() -> None:
    files = healthy()
    full = "EtcdNoSpace('etcd is full')"
    newcomer = [row("start", 3.2, "c", 9), {**end("c", 3.3, "0-0", 0, pid=9), "error": full}]
    files["c.0.jsonl"] = newcomer
    check = "survivors never end with an error"
    assert check not in broken(judge(history_of(files)))
    newcomer[1]["error"] = "StepFailed('gave up')"
    assert "c (pid 9) ended with StepFailed" in str(broken(judge(history_of(files)))[check])
    newcomer[1]["error"] = full
    newcomer.insert(1, {**row("event", 3.25, "c", 9), "kind": "epoch", "epoch": 3, "step": 0})
    assert "c (pid 9) ended with EtcdNoSpace" in str(broken(judge(history_of(files)))[check])


def test_every_check_has_a_seeded_bug() -> None:
    names = {o.name for o in judge(history_of(healthy()), min_replicas=2).outcomes}
    assert names == {check for _, check, _ in SEEDED} | {"the log is whole"}


def test_an_in_doubt_commit_is_not_reported_as_split_brain() -> None:
    """b saw the vote on step 3 pass and then died. a never saw the result, and repeats the step."""
    files = healthy()
    rows = files["b.0.jsonl"]
    at = next(i for i, r in enumerate(rows) if r["pid"] == 3)
    rows[at:at] = attempt("b", 3.1, 1, 3, "ab", [10, 11], pid=2)[1:]
    verdict = judge(history_of(files), strict=True)
    assert verdict.ok, as_text(verdict)


def test_a_process_may_skip_a_step_that_it_settled_or_healed() -> None:
    """Only b received the vote on step 3. a still had the gradients, and applied them itself."""
    files = healthy()
    rows = files["a.0.jsonl"]
    rows[:] = [r for r in rows if r.get("epoch") != 2 and r.get("version") != "2-3"]
    at = rows.index(find(files, drawn("a", 4)))
    rows.insert(at, row("event", 3.6, "a", 1, kind="settled", epoch=3, step=3))
    rows = files["b.0.jsonl"]
    at = next(i for i, r in enumerate(rows) if r["pid"] == 3)
    rows[at:at] = attempt("b", 3.1, 1, 3, "ab", [10, 11], pid=2)[1:]
    find(files, drawn("a", 4))["samples"] = [14, 15]
    for last in (r for rows in files.values() for r in rows if r["type"] == "end"):
        last["data"] = {**last["data"], "position": 16}  # type: ignore[dict-item]
    verdict = judge(history_of(files), strict=True)
    assert verdict.ok, as_text(verdict)


def test_another_pass_over_the_data_may_use_each_sample_again() -> None:
    rows: list[Row] = [row("start", 0.0, "a", 1, training=4)]
    for number in range(1, 5):
        rows += attempt("a", number, 1, number, "a", [(2 * number) % 4, (2 * number + 1) % 4], pid=1)
    place = {"position": 8, "holes": [], "length": 4, "shuffle": False}
    rows.append(row("end", 9.0, "a", 1, version="1-4", sha256="", data=place, error=""))
    verdict = judge(history_of({"a.0.jsonl": rows}))
    assert not broken(verdict), as_text(verdict)
    find({"a": rows}, drawn("a", 4))["samples"] = [2, 3]
    assert "after 2 full epochs, 2 uses are missing and 2 are extra" in as_text(
        judge(history_of({"a.0.jsonl": rows}))
    )


def test_a_check_without_data_is_reported_as_not_checked() -> None:
    files = healthy()
    for rows in files.values():
        rows[:] = [r for r in rows if r["type"] not in ("hash", "draw", "end")]
    files["chaos.jsonl"] = []
    text = as_text(judge(history_of(files)))
    assert "not checked, no version has hashes of two replicas" in text
    assert "not checked, no samples are logged" in text
    assert judge(history_of(files)).ok
    assert not judge(history_of(files), strict=True).ok


def test_an_empty_folder_proves_nothing(tmp_path: Path) -> None:
    verdict = judge(read(tmp_path))
    assert not verdict.ok
    assert "nothing was proven" in as_text(verdict)


def test_time_spent_suspended_does_not_count_as_a_wait() -> None:
    files = healthy()
    a_long_wait(files)
    stop = {"type": "fault", "replica": "a", "pid": 1}
    files["chaos.jsonl"] += [
        {**stop, "kind": "SIGSTOP", "monotonic": 4.0},
        {**stop, "kind": "SIGCONT", "monotonic": 12.5},
    ]
    assert not broken(judge(history_of(files), max_pause_s=5.0))


def test_a_line_truncated_by_a_crash_is_allowed_but_other_corruption_is_not() -> None:
    good = json.dumps(row("start", 0.0, "a", 1)).encode()
    step = json.dumps(row("step", 0.0, "a", 1)).encode()

    def cuts(*texts: bytes) -> list[str]:
        return [x.type for x in JournalReader("f").read(texts, ended=True) if x.type in (TORN, UNREADABLE)]

    assert cuts(good, b'{"type": "st', b"", good) == [TORN]
    assert cuts(good, b'{"type": "st') == [TORN]
    assert cuts(good, b'{"type": "st', step) == [UNREADABLE]
    assert cuts(good, b"\xff\xfe", b"{", good) == [UNREADABLE, TORN]
    assert cuts(b'{"type": "hash", "version": "new"}')
    nan = json.dumps(row("step", 0.0, "a", 1, loss=float("nan"))).encode()
    assert b"NaN" in nan
    assert not cuts(nan, nan), "a NaN loss does not make the log corrupt"


def test_verify_prints_a_report_and_signals_violations_with_its_exit_code(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    files = healthy()
    for name, text in written(files).items():
        (tmp_path / name).write_bytes(text)
    assert main(["verify", str(tmp_path), "--strict", "--max-pause", "2"]) == 0
    assert "no violation" in capsys.readouterr().out
    split_brain(files)
    (tmp_path / "b.0.jsonl").write_bytes(written(files)["b.0.jsonl"])
    assert main(["verify", str(tmp_path), "--json"]) == 1
    report = json.loads(capsys.readouterr().out)
    assert report["num_violations"] > 0
    assert {o["name"] for o in report["outcomes"] if o["violations"]} >= {
        "nobody commits in a superseded quorum"
    }
    assert main(["verify", str(tmp_path / "nowhere")]) == 2
    assert read(tmp_path).files == {"a.0.jsonl", "b.0.jsonl", "chaos.jsonl"}


def resumed(files: Files, quorum_id: int = 1000) -> None:
    """Extend the log: all replicas are killed after step 4 and resume from the checkpoint of step 2."""
    for name, pid in (("a", 11), ("b", 12)):
        rows = files[f"{name}.0.jsonl"]
        rows[:] = [r for r in rows if r["type"] != "end"]
        rows.append(row("start", 7.0, name, pid, training=100, version="1-2"))
        for number in (3, 4, 5):
            samples = [4 * number - 4, 4 * number - 3] if name == "a" else [4 * number - 2, 4 * number - 1]
            rows += attempt(name, 5.0 + number, quorum_id, number, "ab", samples, pid=pid)
    files["chaos.jsonl"] = []


def test_resuming_from_a_checkpoint_is_not_a_violation() -> None:
    """The job returns to an older step, and the steps committed after the checkpoint no longer count."""
    files = healthy()
    resumed(files)
    history = history_of(files)
    verdict = judge(history)
    assert verdict.ok, as_text(verdict)
    assert [(s.epoch, s.step) for s in history.lineage()] == [(1, 1), (1, 2), (1000, 3), (1000, 4), (1000, 5)]
    for rows in files.values():  # Simulate a script that does not log its version at the start.
        for r in rows:
            if r["type"] == "start":
                r.pop("version", None)
    assert judge(history_of(files)).ok


def test_violations_are_still_detected_in_a_resumed_job() -> None:
    check = "nobody commits in a superseded quorum"
    files = healthy()
    resumed(files, quorum_id=3)
    assert "quorums only rise" in broken(judge(history_of(files))), (
        "it reuses a quorum id of the previous run"
    )

    files = healthy()
    resumed(files)
    for rows in files.values():
        for r in rows:
            if r.get("version") == "1-2" and r["type"] == "start":
                r["version"] = "0-0"
    assert check in broken(judge(history_of(files))), "nobody had a checkpoint"

    files = healthy()
    resumed(files)
    rows = files["a.0.jsonl"]
    rows[:] = [{**r, "pid": 1} for r in rows if r["type"] != "start" or r["pid"] == 1]
    assert check in broken(judge(history_of(files))), "a was alive and had a newer state"

    files = healthy()
    resumed(files)
    rows = files["b.0.jsonl"]
    at = next(i for i, r in enumerate(rows) if r["pid"] == 12)
    rows[at:at] = attempt("b", 4.5, 3, 5, "ab", [], pid=3)
    rows += attempt("b", 11.0, 1001, 5, "b", [], pid=12)
    assert check not in broken(judge(history_of(files))), "one step may be in doubt"
    rows += attempt("b", 11.0, 1002, 4, "b", [], pid=12)
    assert check in broken(judge(history_of(files))), "the resumed run goes back without a checkpoint"
