"""Tests of `ftkit launch` with real processes: restarts, exits, signals and cleanup."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import socket
import time
from pathlib import Path

import pytest

from ftkit.cli.main import main
from ftkit.config import FIELDS
from ftkit.etcd.channel import rpc
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.embedded import EtcdServer
from ftkit.launcher.processes import SAME_S
from tests.cli.conftest import Running, Start, alive, eventually
from tests.support.launch_scripts import FAST, NO_ETCD, write


@pytest.fixture
def script(tmp_path: Path) -> Path:
    return tmp_path / "train.py"


def pids(running: Running, word: str = "pid") -> list[int]:
    return [int(m) for m in re.findall(rf"\b{word} (\d+)", "\n".join(running.out))]


def test_all_groups_run_and_their_lines_carry_their_names(start: Start, script: Path) -> None:
    write(script, "print('hello', *sys.argv[1:]); print('trouble', file=sys.stderr)")
    run = start("launch", "--groups", 3, *NO_ETCD, "--", script, "--lr", "0.1")
    assert run.wait() == 0
    for i in range(3):
        assert f"[trainer-{i}] hello --lr 0.1" in run.out
        assert f"[trainer-{i}] trouble" in run.out
    verdict = r"(?m)^\[ftkit\] +\d\d:\d\d:\d\d 3 of 3 replicas exited without ever joining job default$"
    assert re.search(verdict, "\n".join(run.err))


def test_a_group_receives_its_identity_in_the_environment(start: Start, script: Path) -> None:
    write(script, "print(*(os.environ.get(n) for n in sys.argv[1:]))")
    names = ("FTKIT_ETCD", "FTKIT_JOB", "FTKIT_REPLICA_ID", "FTKIT_MIN_REPLICAS", "OMP_NUM_THREADS", "RANK")
    more = ("--job", "llm", "--min-replicas", 2, "--first-index", 4)
    run = start("launch", "--groups", 1, *NO_ETCD, *more, "--", script, *names)
    assert run.wait() == 0
    assert run.out == ["[trainer-4] http://127.0.0.1:1 llm trainer-4 2 1 None"]


@pytest.mark.parametrize(
    ("flags", "variables", "expected"),
    [((), {}, 2), (("--expected-replicas", 5), {}, 5), ((), {"FTKIT_EXPECTED_REPLICAS": "4"}, 4)],
)
def test_launch_expects_its_own_groups_unless_the_user_gives_a_number(
    start, script, flags, variables, expected
):
    write(script, "print(os.environ['FTKIT_EXPECTED_REPLICAS'])")
    run = start("launch", "--groups", 2, *NO_ETCD, *flags, "--", script, env=variables)
    assert run.wait() == 0
    assert sorted(run.out) == [f"[trainer-{i}] {expected}" for i in range(2)]


def test_a_group_keeps_its_number_over_restarts(start: Start, script: Path, tmp_path: Path) -> None:
    """Scripts use the index to choose files and seeds."""
    write(
        script,
        f"""
print('number', os.environ['FTKIT_REPLICA_INDEX'])
if not os.path.exists({str(tmp_path)!r} + '/' + me):
    open({str(tmp_path)!r} + '/' + me, 'w').close()
    sys.exit(1)
""",
    )
    run = start("launch", "--groups", 2, *FAST, *NO_ETCD, "--", script)
    assert run.wait() == 0
    assert sorted(run.out) == [f"[trainer-{i}] number {i}" for i in (0, 0, 1, 1)]


def test_setting_flags_override_environment_variables(start: Start, script: Path) -> None:
    names = ("LEASE_TTL", "TIMEOUT", "PROGRESS_TIMEOUT", "INIT_SYNC", "SUSPECT_GRACE", "KEEPER_LOG")
    write(script, "print(*(os.environ.get('FTKIT_' + n) for n in sys.argv[1:]))")
    flags = ("--lease-ttl", 3, "--timeout", 20, "--progress-timeout", "off", "--no-init-sync")
    variables = {"FTKIT_LEASE_TTL": "9", "FTKIT_PROGRESS_TIMEOUT": "30", "FTKIT_KEEPER_LOG": "info"}
    run = start("launch", "--groups", 1, *NO_ETCD, *flags, "--", script, *names, env=variables)
    assert run.wait() == 0
    assert run.out == ["[trainer-0] 3 20 off 0 None info"]


def test_settings_that_contradict_each_other_are_refused_before_anything_starts(
    start: Start, script: Path
) -> None:
    write(script, "print('started')")
    run = start("launch", "--groups", 1, "--lease-ttl", 70, "--", script, env={"FTKIT_OUTAGE_GRACE": "50"})
    assert run.wait() == 2
    assert "lease_ttl (70) must be less than outage_grace (50, from FTKIT_OUTAGE_GRACE)" in run.text
    assert "started" not in run.text


def test_every_setting_that_groups_share_is_a_flag_and_no_secret_is(start: Start) -> None:
    """A token on the command line could be read by every user of the machine."""
    run = start("launch", "--help-all")
    assert run.wait() == 0
    own = {"replica_id", "group_rank", "group_world_size", "master_addr", "master_port", "token"}
    flags = set(re.findall(r"--[a-z-]+", run.text))
    assert {f.flag for f in FIELDS if f.name not in own} <= flags
    assert "--token" not in flags


def test_the_ranks_of_a_group_share_a_rendezvous_address(start: Start, script: Path) -> None:
    """The ranks receive torchrun's variables, with one port per group."""
    names = "('RANK', 'WORLD_SIZE', 'LOCAL_RANK', 'MASTER_ADDR', 'MASTER_PORT')"
    write(script, f"print(*(os.environ[n] for n in {names}))")
    run = start("launch", "--groups", 2, "--nproc-per-group", 2, *NO_ETCD, "--", script)
    assert run.wait() == 0
    ports = {}
    for group in (0, 1):
        for rank in (0, 1):
            head = f"[trainer-{group}/{rank}] "
            [line] = [x.removeprefix(head) for x in run.out if x.startswith(head)]
            assert line.startswith(f"{rank} 2 {rank} 127.0.0.1 ")
            ports.setdefault(group, set()).add(line.split()[-1])
    assert len(ports[0]) == len(ports[1]) == 1
    assert ports[0] != ports[1]


def test_a_group_that_fails_is_restarted_and_the_others_continue(
    start: Start, script: Path, tmp_path: Path
) -> None:
    write(
        script,
        f"""
mark = {str(tmp_path)!r} + '/' + me
if me == 'trainer-1' and not os.path.exists(mark):
    open(mark, 'w').close()
    os.kill(os.getpid(), signal.SIGKILL)
print('done')
""",
    )
    run = start("launch", "--groups", 2, *FAST, *NO_ETCD, "--", script)
    assert run.wait() == 0
    assert "trainer-1: SIGKILL" in run.text
    assert "trainer-0: SIGKILL" not in run.text
    assert sorted(run.out) == ["[trainer-0] done", "[trainer-1] done"]


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_a_group_restarted_after_training_finished_does_not_start_over(start: Start, script: Path) -> None:
    """Starting over would repeat the whole training and might overwrite its result."""
    write(
        script,
        """
import torch, ftkit
model = torch.nn.Linear(4, 2)
inner = torch.optim.SGD(model.parameters(), lr=0.1)
with ftkit.Manager(load_state_dict=model.load_state_dict, state_dict=model.state_dict) as manager:
    net, optimizer = ftkit.DistributedDataParallel(manager, model), ftkit.Optimizer(manager, inner)
    end = None
    while end is None or manager.current_step() < end:
        optimizer.zero_grad()
        net(torch.ones(1, 4)).sum().backward()
        optimizer.step()
        time.sleep(0.02)
        if end is None and os.path.exists("died"):
            end = manager.current_step() + 20
        elif me == "trainer-1" and manager.num_participants() == 2:
            open("died", "w")
            os.kill(os.getpid(), signal.SIGKILL)
    print("trained")
""",
    )
    run = start("launch", "--groups", 2, "--etcd", "embedded", *FAST, "--", script)
    assert run.wait(60) == 0
    assert [line for line in run.out if "trained" in line] == ["[trainer-0] trained"]
    assert "the others have finished training" in run.text
    assert any(line.endswith(" all 2 replicas ended well") for line in run.err)


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_a_script_may_train_several_models_one_after_the_other(start: Start, script: Path) -> None:
    """Finishing the first model must not make the script skip the second model."""
    write(
        script,
        """
import torch, ftkit
for name in ("first", "second"):
    model = torch.nn.Linear(4, 2)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    with ftkit.Manager(load_state_dict=model.load_state_dict, state_dict=model.state_dict) as manager:
        optimizer = ftkit.Optimizer(manager, inner)
        while manager.current_step() < 5:
            optimizer.zero_grad()
            model(torch.ones(1, 4)).sum().backward()
            optimizer.step()
    print("trained the", name)
""",
    )
    run = start("launch", "--groups", 2, "--min-replicas", 2, "--etcd", "embedded", *FAST, "--", script)
    assert run.wait() == 0
    trained = sorted(line for line in run.out if "trained" in line)  # torch may print lines of its own.
    assert trained == [f"[trainer-{i}] trained the {name}" for i in (0, 1) for name in ("first", "second")]


@pytest.mark.slow
@pytest.mark.parametrize("fails", ["trainer", "trainer-1"])
@pytest.mark.usefixtures("fork_server")
def test_a_failure_after_training_fails_the_launch_unless_a_group_succeeds(
    start: Start, script: Path, fails: str
) -> None:
    """A restarted group exits with 0, which must not hide the failure unless another group succeeded."""
    write(
        script,
        """
import torch, ftkit
with ftkit.Manager() as manager:
    while manager.current_step() < 3:
        manager.start_step()
        if manager.should_commit():
            manager.finish_step()
print('evaluates')
sys.exit(3 if me.startswith(sys.argv[1]) else 0)
""",
    )
    words = ("--groups", 2, "--min-replicas", 2, "--etcd", "embedded", *FAST)
    run = start("launch", *words, "--", script, fails)
    assert run.wait(90) == (3 if fails == "trainer" else 0), run.text
    assert ("the rest of the script has failed" in run.text) == (fails == "trainer")


@pytest.mark.slow
def test_launch_exits_with_the_code_of_the_first_permanently_failed_group(start: Start, script: Path) -> None:
    write(script, "print('go'); sys.exit(7 if me == 'trainer-1' else 0)")
    run = start("launch", "--groups", 2, *FAST, "--max-restarts", 2, *NO_ETCD, "--", script)
    assert run.wait() == 7
    assert run.out.count("[trainer-1] go") == 3
    assert "restarted 2 times in a row" in run.text


def test_a_configuration_error_is_not_restarted(start: Start, script: Path) -> None:
    write(script, "sys.exit('unused') if False else sys.exit(2)")
    run = start("launch", "--groups", 1, *FAST, *NO_ETCD, "--", script)
    assert run.wait() == 2
    assert "an error that a restart cannot fix" in run.text


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_a_script_that_the_job_refuses_is_not_restarted(start: Start, script: Path) -> None:
    """The error is printed like any uncaught exception, and a restart would fail in the same way."""
    write(script, "import ftkit; ftkit.Manager(outage_grace=100, takeover_after=50)")
    run = start("launch", "--groups", 1, *FAST, *NO_ETCD, "--", script)
    assert run.wait() == 2
    assert run.text.count("ConfigError: ") == 1
    assert "an error that a restart cannot fix" in run.text


@pytest.mark.slow
def test_a_dead_rank_restarts_only_its_own_group(start: Start, script: Path, tmp_path: Path) -> None:
    write(
        script,
        f"""
mark = {str(tmp_path)!r} + '/' + me + '.'
mine = mark + os.environ['RANK']
if me == 'trainer-0' and not os.path.exists(mine):
    signal.signal(signal.SIGTERM, lambda *_: (print('other rank ends'), sys.exit(0)))
    open(mine, 'w').close()
    while os.environ['RANK'] == '0' or not os.path.exists(mark + '0'):
        time.sleep(0.01)
    sys.exit(5)
print('done')
""",
    )
    run = start("launch", "--groups", 2, "--nproc-per-group", 2, *FAST, *NO_ETCD, "--", script)
    assert run.wait() == 0
    assert "trainer-0: rank 1 failed (exit 5), stopping the other ranks" in run.text
    assert "trainer-0: exit 5" in run.text
    assert sorted(x for x in run.out if "done" in x) == [
        f"[trainer-{g}/{r}] done" for g in (0, 1) for r in (0, 1)
    ]


def test_a_group_continues_without_the_rank_of_a_broken_gpu(start: Start, script: Path) -> None:
    write(
        script,
        """
gpu = os.environ['CUDA_VISIBLE_DEVICES'].split(',')[int(os.environ['LOCAL_RANK'])]
sys.exit(1) if gpu == '2' else print('on', gpu, 'of', os.environ['WORLD_SIZE'])
""",
    )
    words = ("--groups", 2, "--nproc-per-group", 2, "--min-nproc-per-group", 1, "--devices-per-group", 2)
    run = start("launch", *words, *FAST, *NO_ETCD, "--", script)
    assert run.wait() == 0
    assert run.out[-1] == "[trainer-1/0] on 3 of 1"
    assert "restart 2 of 2 in 0.1 s without rank 0, with 1 left" in run.text


def test_sigterm_lets_the_groups_leave_gracefully(start: Start, script: Path) -> None:
    """As on a spot instance's termination notice, each trainer finishes its step and the launch succeeds."""
    write(
        script,
        """
signal.signal(signal.SIGTERM, lambda *_: (time.sleep(0.2), print('left gracefully'), sys.exit(0)))
print('ready')
time.sleep(60)
""",
    )
    run = start("launch", "--groups", 2, *NO_ETCD, "--", script)
    run.says("[trainer-0] ready")
    run.says("[trainer-1] ready")
    run.signal(signal.SIGTERM)
    assert run.wait() == 0
    assert {f"[trainer-{i}] left gracefully" for i in (0, 1)} <= set(run.out)


def test_sigterm_during_imports_is_not_a_failure(start: Start, script: Path) -> None:
    """The group has no manager yet that could handle SIGTERM, and it has no step to lose."""
    write(script, "print('importing'); time.sleep(60)")
    run = start("launch", "--groups", 2, *NO_ETCD, "--", script)
    run.says("[trainer-0] importing")
    run.says("[trainer-1] importing")
    run.signal(signal.SIGTERM)
    assert run.wait() == 0
    assert "stopped by SIGTERM before any replica had joined job default" in run.text
    assert "ended well" not in run.text


@pytest.mark.slow
def test_launch_reports_an_etcd_outage_and_its_end(start: Start, script: Path, own_etcd: EtcdServer) -> None:
    """The groups would report the problem only after importing torch and building their model."""
    write(script, "time.sleep(300)")
    own_etcd.freeze()
    run = start("launch", "--groups", 2, "--etcd", own_etcd.url, "--", script)
    run.says(f"waiting for etcd: no etcd server at {own_etcd.url} can be reached")
    own_etcd.thaw()
    run.says("etcd answers now")
    run.says("trainer-1: waiting for the script to join job default")
    # The groups share a line only if their waits become long enough in the same tick.
    assert re.search("trainer-0(, trainer-1)?: waiting for the script to join job default", run.text)
    run.signal(signal.SIGINT)
    assert run.wait() == 0
    assert "stopped by SIGINT before any replica had joined job default" in run.text
    assert "ended well" not in run.text


@pytest.mark.slow
def test_launch_says_why_etcd_cannot_be_used(start: Start, script: Path, own_etcd: EtcdServer) -> None:
    write(script, "time.sleep(300)")
    with Etcd(EtcdSettings(endpoints=(own_etcd.url,))) as etcd:
        auth = rpc.AuthStub(etcd.channel.client()[0].channel)
        auth.UserAdd(rpc.AuthUserAddRequest(name="root", password="right"))
        auth.UserGrantRole(rpc.AuthUserGrantRoleRequest(user="root", role="root"))
        auth.AuthEnable(rpc.AuthEnableRequest())
    expected = {
        ("http://127.0.0.1:1", ""): "can be reached (Failed to connect to remote host: Connection refused)",
        ("http://no-such-host.invalid:2379", ""): "errors resolving no-such-host.invalid",
        (own_etcd.url, ""): "requires authentication: set FTKIT_ETCD_USER",
        (own_etcd.url, "root:wrong"): "refused user and password",
    }
    for (url, user), told in expected.items():
        env = {"FTKIT_ETCD_USER": user, "FTKIT_TOKEN": "an etcd on another host needs a token"}
        run = start("launch", "--groups", 1, "--etcd", url, "--", script, env=env)
        run.says("waiting for etcd: ")
        run.says(told)
        run.signal(signal.SIGTERM)
        run.wait()


def test_https_without_ca_certificates_gives_a_clear_error(start: Start) -> None:
    """Many containers have no CA certificates."""
    etcd, env = ("--etcd", "https://127.0.0.1:1"), {"SSL_CERT_FILE": "/nowhere"}
    launch = start("launch", "--groups", 1, *etcd, "--", "sleep", 300, env=env)
    doctor = start("doctor", "--no-torch", *etcd, env=env)
    launch.says("waiting for etcd: the etcd URL uses https, but the system has no file of CA")
    launch.signal(signal.SIGTERM)
    assert launch.wait() == 0
    assert "Traceback" not in launch.text
    assert doctor.wait() == 1
    assert "FAIL  etcd https://127.0.0.1:1: the etcd URL uses https" in doctor.text
    assert "can listen on" in doctor.text, "the other checks are made"


def test_the_printed_status_command_overrides_the_variables_that_the_launch_did(start: Start, etcd_url: str):
    words = ("--etcd", etcd_url, "--job", "default")
    run = start("launch", "--groups", 1, *words, "--", "true", env={"FTKIT_JOB": "other"})
    run.says(f"ftkit status --etcd {etcd_url} --job default")
    assert run.wait() == 0


def test_the_printed_status_command_includes_all_connection_flags(start: Start, tmp_path: Path) -> None:
    (tmp_path / "my ca.pem").touch()
    words = ("--etcd", "127.0.0.1:1", "--etcd-ca-cert", "my ca.pem", "--job", "llm-7")
    run = start("launch", "--groups", 1, *words, "--", "true")
    run.says("ftkit status --etcd https://127.0.0.1:1 --etcd-ca-cert 'my ca.pem' --job llm-7")
    assert run.wait() == 0


def test_a_script_that_exits_without_joining_is_reported(start: Start, script: Path) -> None:
    """The script may have forgotten to call its main function, so a plain success would be misleading."""
    run = start("launch", "--groups", 1, *NO_ETCD, "--", write(script, ""))
    assert run.wait() == 0
    assert "trainer-0: its script exited without joining job default" in run.text
    assert "ended well" not in run.text


STUBBORN = """
signal.signal(signal.SIGTERM, signal.SIG_IGN)
child = subprocess.Popen([sys.executable, '-c', 'import time; time.sleep(300)'])
print(f'pid {os.getpid()} pid {child.pid}')
time.sleep(300)
"""
"""A script that ignores SIGTERM and has a child process."""

WITH_HELPER = (
    """
helper = subprocess.Popen(
    [sys.executable, '-c', 'import time, signal; signal.signal(15, signal.SIG_IGN); time.sleep(300)'],
    start_new_session=True)
print(f'pid {helper.pid}')
"""
    + STUBBORN
)
"""The same script with a helper in its own session, like a keeper. Such helpers get 3 s to exit."""


@pytest.mark.slow
def test_a_rank_that_ignores_sigterm_is_killed_with_its_children(start: Start, script: Path) -> None:
    run = start("launch", "--groups", 2, "--grace", "0.3", *NO_ETCD, "--", write(script, WITH_HELPER))
    eventually(lambda: len(pids(run)) == 6, "all processes")
    run.signal(signal.SIGINT)
    assert run.wait() == 137
    assert "grace period over" in run.text
    assert not [pid for pid in pids(run) if alive(pid)]


def test_a_second_signal_skips_the_grace_period(start: Start, script: Path) -> None:
    run = start("launch", "--groups", 1, "--grace", "600", *NO_ETCD, "--", write(script, STUBBORN))
    eventually(lambda: len(pids(run)) == 2, "all processes")
    run.signal(signal.SIGTERM)
    run.says("replicas have 600 s")
    run.signal(signal.SIGTERM)  # A wrapper may forward a signal twice.
    time.sleep(SAME_S)
    assert all(alive(pid) for pid in pids(run))
    run.signal(signal.SIGTERM)
    assert run.wait() == 137
    assert not [pid for pid in pids(run) if alive(pid)]


@pytest.mark.slow
def test_no_process_outlives_a_killed_launch(start: Start, script: Path) -> None:
    """An orphaned trainer would keep running under the replica id that its successor needs."""
    run = start("launch", "--groups", 2, "--nproc-per-group", 2, *NO_ETCD, "--", write(script, WITH_HELPER))
    eventually(lambda: len(pids(run)) == 12, "all processes")
    run.signal(signal.SIGKILL)
    eventually(lambda: not [pid for pid in pids(run) if alive(pid)], "the end of all processes", 10)


def test_sighup_is_ignored_under_nohup(start: Start, script: Path) -> None:
    write(script, "print('ready'); time.sleep(0.5); print('done')")
    # The child inherits this disposition, as it would from nohup.
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        run = start("launch", "--groups", 1, *NO_ETCD, "--", script)
    finally:
        signal.signal(signal.SIGHUP, before)
    run.says("[trainer-0] ready")
    run.signal(signal.SIGHUP)
    assert run.wait() == 0
    assert "[trainer-0] done" in run.out


def guardians_of(pid: int) -> list[int]:
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return [int(c) for c in children if b"guardian.py" in Path(f"/proc/{c}/cmdline").read_bytes()]


def test_a_killed_guardian_is_replaced(start: Start, script: Path) -> None:
    """The out-of-memory killer may kill the guardian first and the launcher next."""
    run = start("launch", "--groups", 1, *NO_ETCD, "--", write(script, STUBBORN))
    eventually(lambda: len(pids(run)) == 2, "all processes")
    [first] = guardians_of(run.process.pid)
    os.kill(first, signal.SIGKILL)
    eventually(lambda: guardians_of(run.process.pid) not in ([], [first]), "another guardian")
    run.signal(signal.SIGKILL)
    eventually(lambda: not [pid for pid in pids(run) if alive(pid)], "the end of all processes", 10)


def test_leftover_children_of_a_finished_rank_are_killed(start: Start, script: Path) -> None:
    write(script, "c = subprocess.Popen(['sleep', '300']); print(f'pid {c.pid}')")
    run = start("launch", "--groups", 1, *NO_ETCD, "--", script)
    assert run.wait() == 0
    assert not [pid for pid in pids(run) if alive(pid)]


def test_each_group_has_its_log_file(start: Start, script: Path, tmp_path: Path) -> None:
    write(script, "print('to the file of', me)")
    run = start("launch", "--groups", 2, "--log-dir", "logs/run", *NO_ETCD, "--", script)
    assert run.wait() == 0
    assert "to the file of trainer-1\n" in (tmp_path / "logs/run/trainer-1.log").read_text()


@pytest.mark.slow
def test_modules_and_commands_can_be_launched(start: Start, tmp_path: Path) -> None:
    (tmp_path / "my_train.py").write_text("import sys; print('module', *sys.argv[1:])")
    for words in (("--", "-m", "my_train", "-x"), ("-m", "my_train", "-x")):
        run = start("launch", "--groups", 1, *NO_ETCD, *words)
        assert run.wait() == 0
        assert run.out == ["[trainer-0] module -x"]
    run = start("launch", "--groups", 1, *NO_ETCD, "my_train.py", "--groups", "5")
    assert run.wait() == 0
    assert run.out == ["[trainer-0] module --groups 5"], "flags after the program belong to the program"
    run = start("launch", "--groups", 1, *NO_ETCD, "--", "sh", "-c", "echo $FTKIT_REPLICA_ID; exit 0")
    assert run.wait() == 0
    assert run.out == ["[trainer-0] trainer-0"]


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        (("--groups", "0", "--", "true"), "--groups: '0': must be at least 1"),
        (("--groups", "1"), "nothing to launch: give the training script after --"),
        (("--groups", "1", "--", "no_such.py"), "there is no file no_such.py"),
        (("--groups", "2", "--min-replicas", "3", "--", "true"), "no step could ever commit"),
        (("--groups", "x", "--", "true"), "--groups"),
        (("--", "true"), "--groups"),
        (("--groups", "1", "train.py", "--", "true"), "comes before --"),
        (("--groups", "2", "--alone", "--", "true"), "the replicas would not train together"),
    ],
)
@pytest.mark.slow
def test_an_invalid_command_line_is_refused_with_code_2(
    start: Start, words: tuple[str, ...], hint: str
) -> None:
    run = start("launch", *words)
    assert run.wait() == 2
    assert hint in run.text
    assert "Traceback" not in run.text


@pytest.mark.parametrize(
    "wrong",
    [
        ("--groups", "-1"),
        ("--nproc-per-group", "0"),
        ("--min-nproc-per-group", "0"),
        ("--min-replicas", "0"),
        ("--max-restarts", "-2"),
        ("--restart-delay", "-1"),
        ("--grace", "-1"),
        ("--first-index", "-1"),
        ("--prefix", "a/b"),
    ],
)
def test_an_invalid_flag_value_is_refused(wrong: tuple[str, str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as refused:
        main(["launch", "--groups", "1", *wrong, "--", "true"])
    assert refused.value.code == 2
    assert wrong[0] in capsys.readouterr().err


@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL, None])
@pytest.mark.slow
def test_the_embedded_etcd_lives_as_long_as_the_launch(
    start: Start, script: Path, tmp_path: Path, how: signal.Signals | None
) -> None:
    """If no etcd is specified, the launcher starts and announces one, and later removes it and its data."""
    write(
        script,
        """
from ftkit.etcd.client import Etcd, EtcdSettings
with Etcd(EtcdSettings(endpoints=(os.environ['FTKIT_ETCD'],))) as etcd:
    etcd.put('/ftkit/x', b'1')
print('reached etcd')
time.sleep(float(sys.argv[1]))
""",
    )
    run = start(
        *("launch", "--groups", 1, "--", script, 0 if how is None else 300), env={"TMPDIR": str(tmp_path)}
    )
    run.says("[trainer-0] reached etcd")
    run.says("starting an etcd for this run (neither --etcd nor FTKIT_ETCD nor ETCDCTL_ENDPOINTS names one)")
    if how is None:
        assert run.wait() == 0
    else:
        run.signal(how)
        assert run.wait() == {signal.SIGTERM: 0, signal.SIGKILL: -9}[how]
    eventually(lambda: not list(tmp_path.glob("ftkit-*")), "the end of etcd's data", 10)
    eventually(lambda: not etcds_below(tmp_path), "the end of etcd", 10)


@pytest.mark.slow
def test_an_embedded_etcd_that_dies_is_started_again(start: Start, script: Path, tmp_path: Path) -> None:
    """etcd keeps its address and data. Without it, training would continue but no group could rejoin."""
    write(
        script,
        """
from ftkit.etcd.client import Etcd, EtcdSettings
with Etcd(EtcdSettings(endpoints=(os.environ['FTKIT_ETCD'],))) as etcd:
    etcd.put('/ftkit/x', b'kept')
    print('put it')
    while os.path.exists(sys.argv[1]):
        time.sleep(0.05)
    print(etcd.get('/ftkit/x').value)
""",
    )
    alive = tmp_path / "alive"
    alive.touch()
    run = start("launch", "--groups", 1, "--", script, alive, env={"TMPDIR": str(tmp_path)})
    run.says("[trainer-0] put it")
    (pid,) = etcds_below(tmp_path)
    os.kill(pid, signal.SIGKILL)
    run.says("the etcd of this run has died: starting it again, with its data")
    eventually(lambda: etcds_below(tmp_path) not in ([], [pid]), "another etcd", 20)
    alive.unlink()
    run.says("[trainer-0] b'kept'")
    assert run.wait() == 0


@pytest.mark.slow
def test_an_explicitly_requested_embedded_etcd_prints_no_explanation(start: Start) -> None:
    """Two concurrent launches each get their own etcd, although both prefer the default port."""
    words = ("launch", "--groups", 1, "--", "sh", "-c", "echo $FTKIT_ETCD")
    runs = [start(*words, env={"FTKIT_ETCD": "embedded"}) for _ in range(2)]
    for run in runs:
        assert run.wait() == 0
        assert run.out[0].startswith("[trainer-0] http://127.0.0.1:")
        assert "neither" not in run.text
    assert runs[0].out[0] != runs[1].out[0]


@pytest.mark.slow
def test_a_taken_port_does_not_stop_the_embedded_etcd(start: Start) -> None:
    """The default port is only a preference, because another launch or a real etcd may be using it."""
    with socket.socket() as taken:
        taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        with contextlib.suppress(OSError):  # A port that is already in use serves the test equally well.
            taken.bind(("127.0.0.1", 2379))
            taken.listen()
        run = start("launch", "--groups", 1, "--", "sh", "-c", "echo $FTKIT_ETCD")
        assert run.wait() == 0
    assert run.out[0] != "[trainer-0] http://127.0.0.1:2379"


def etcds_below(folder: Path) -> list[int]:
    found = []
    for entry in Path("/proc").iterdir():
        try:
            if entry.name.isdigit() and f"--data-dir={folder}".encode() in (entry / "cmdline").read_bytes():
                found.append(int(entry.name))
        except OSError:
            continue
    return found


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_a_replica_that_diverges_repeatedly_is_not_restarted(start: Start, script: Path) -> None:
    """Neither healing nor a restart would help this replica. The other replicas finish training."""
    write(
        script,
        """
import torch, ftkit
model = torch.nn.Linear(4, 4)
with ftkit.Manager(load_state_dict=model.load_state_dict, state_dict=model.state_dict) as manager:
    net = ftkit.DistributedDataParallel(manager, model)
    optimizer = ftkit.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.1))
    seen = []
    manager.on_event(lambda event: seen.append(event.kind))
    while "drifted" not in seen or len(manager.members()) == 3:
        optimizer.zero_grad()
        if me == "trainer-1" and len(manager.members()) == 3:
            model.weight.data[0, 0] += 1
        net(torch.rand(2, 4)).sum().backward()
        optimizer.step()
print("trained")
""",
    )
    words = ["--groups", 3, "--no-planned-batch", "--digest-every", 5, "--etcd", "embedded"]
    run = start("launch", *words, *FAST, "--", script)
    assert run.wait(60) == 2
    trained = sorted(line for line in run.out if "trained" in line)
    assert trained == ["[trainer-0] trained", "[trainer-2] trained"]
    assert run.text.count("StateDiffers: trainer-1 diverged from its peers twice in a row") == 1
    assert "an error that a restart cannot fix" in run.text
