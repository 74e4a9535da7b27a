"""`ftkit verify` reads logs as users collect them from several hosts, and notices what is missing."""

import gzip
import json

import pytest

from ftkit.cli.main import main


def life(replica, quorums, *, clock=0, sha="a", rank=0, ranks=1, end=None):
    """Return the lines of one process. Every process has the same pid, as in containers."""
    rows = [{"type": "start", "version": "0-0", "ranks": ranks}]
    for quorum_id, steps, members in quorums:
        for step in steps:
            commit = {"epoch": quorum_id, "step": step, "committed": True, "members": list(members)}
            rows.append(
                {"type": "step", **commit, "version": f"{quorum_id}-{step}", "sha256": f"{sha}{step}"}
            )
    if end is not None:
        rows.append({"type": "end", "version": rows[-1]["version"], "error": end})
    who = {"replica": replica, "rank": rank, "pid": 7}
    return [json.dumps({**row, "monotonic": clock + i, **who}) + "\n" for i, row in enumerate(rows)]


FIRST, SECOND, THIRD = (1, range(1, 6), "ab"), (2, range(6, 9), "a"), (3, range(9, 14), "ab")


@pytest.fixture
def verify(tmp_path, capsys):
    def run(files):
        for name, content in files.items():
            (tmp_path / name).parent.mkdir(exist_ok=True)
            (tmp_path / name).write_bytes(
                content if isinstance(content, bytes) else "".join(content).encode()
            )
        return main(["verify", str(tmp_path)]), capsys.readouterr().out

    return run


def prefixed(prefix):
    return lambda lines: [prefix + text for line in lines for text in (line, 'loss {"a": 1}\n')]


FORMS = {
    "node2/b.0.jsonl": list,
    "b.0.jsonl.gz": lambda lines: gzip.compress("".join(lines).encode()),
    "compose.log": prefixed("\x1b[36mtrainer-1-1  | \x1b[0m"),
    "kubectl.jsonl": prefixed("[pod/b-x7/trainer] 2026-01-01T00:00:00.1Z "),
    "slurm-1.out": prefixed(" 1: "),
    "abc-json.log": lambda lines: [json.dumps({"log": line, "stream": "stdout"}) + "\n" for line in lines],
    "powershell.txt": lambda lines: "".join(lines).replace("\n", "\r\n").encode("utf-16"),
    "notepad.jsonl": lambda lines: "".join(lines).encode("utf-8-sig"),
}


@pytest.mark.parametrize("name", FORMS)
def test_a_log_is_read_however_it_was_collected(name, verify):
    others = {
        "a.0.jsonl": life("a", [FIRST]),
        "data/rows.jsonl": ['{"text": "x"}\n'] * 3,
        "model.pt": b"\0\1",
    }
    code, report = verify({**others, name: FORMS[name](life("b", [FIRST]))})
    assert code == 0, report
    code, report = verify({name: FORMS[name](life("b", [FIRST], sha="other"))})
    assert code == 1
    assert "2 different states" in report


def test_logs_that_were_copied_twice_or_rotated_count_once(verify):
    a, b = life("a", [FIRST], end=""), life("b", [FIRST], end="")
    code, report = verify({"a.jsonl": a[:3], "copy/a.jsonl": a, "b.log": b[3:], "b.log.1": b[:3]})
    assert code == 0, report
    assert "5 steps, 2 replicas, 2 processes" in report


@pytest.mark.parametrize(
    ("logs", "words"),
    [
        ({}, "b is a member of quorum 1, but its log is missing"),
        ({"b.jsonl": life("b", [FIRST])}, "b contributed to steps 9 to 13 of quorum 3"),
        ({"b.jsonl": life("b", [FIRST, THIRD])[:-4]}, "b contributed to steps 10 to 13 of quorum 3"),
        ({"b.jsonl": life("b", [FIRST, THIRD], ranks=2)}, "rank 1 of b is a member of quorum 1"),
    ],
)
def test_a_missing_member_restart_ending_or_rank_fails(logs, words, verify):
    code, report = verify({"a.jsonl": life("a", [FIRST, SECOND, THIRD], end=""), **logs})
    assert code == 1
    assert words in report


@pytest.mark.parametrize("clock", [0, 102, 5000])
def test_a_replica_may_restart_on_a_host_with_any_clock(clock, verify):
    code, report = verify(
        {
            "a.jsonl": life("a", [FIRST, SECOND, THIRD]),
            "old/b.jsonl": life("b", [FIRST], clock=100)[:-1],
            "new/b.jsonl": life("b", [THIRD], clock=clock),
        }
    )
    assert code == 0, report


@pytest.mark.parametrize("clock", [0, 5000])
def test_a_rank_may_fail_with_a_rank_on_another_host_but_only_at_the_same_step(clock, verify):
    quorum = (1, range(1, 6), "a")
    dead = life("a", [quorum], clock=100, ranks=2)
    failed = life("a", [quorum], clock=clock, rank=1, ranks=2, end="connection reset")
    assert verify({"0.jsonl": dead, "1.jsonl": failed})[0] == 0
    assert "ended with connection reset" in verify({"1.jsonl": [*failed[:4], failed[-1]]})[1]


def test_a_fault_does_not_excuse_another_replica_with_the_same_pid(verify):
    fault = json.dumps({"type": "fault", "monotonic": 1, "kind": "SIGKILL", "replica": "b", "pid": 7})
    logs = {"a.jsonl": life("a", [FIRST], end="a bug"), "b.jsonl": life("b", [FIRST]), "chaos.jsonl": [fault]}
    assert "a (pid 7) ended with a bug" in verify(logs)[1]
