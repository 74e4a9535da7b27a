"""Tests of `ftkit dashboard` as a subprocess."""

from __future__ import annotations

import json
import os
import pty
import signal
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from multiprocessing import connection
from pathlib import Path

import pytest

from ftkit.etcd.embedded import EtcdServer
from tests.conftest import wait_until
from tests.timing import limit


def begin(tmp_path: Path, *words: str, **more: object) -> subprocess.Popen[str]:
    clean = {k: v for k, v in os.environ.items() if not k.startswith(("FTKIT_", "ETCDCTL_"))}
    return subprocess.Popen(  # type: ignore[call-overload,no-any-return]
        [sys.executable, "-m", "ftkit.cli.main", "dashboard", *words],
        cwd=tmp_path,
        env={**clean, "TERM": "xterm", **more.pop("env", {})},  # type: ignore[dict-item]
        text=True,
        **{"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **more},
    )


@pytest.mark.usefixtures("training")
def test_the_dashboard_prints_its_address_and_exits_on_sigterm(
    tmp_path: Path, etcd_url: str, job: str
) -> None:
    with begin(tmp_path, "--json", "--listen", "127.0.0.1:0", "--etcd", etcd_url, "--job", job) as run:
        try:
            output = json.loads(run.stdout.readline())  # type: ignore[union-attr]
            assert output == {"url": f"http://127.0.0.1:{output['port']}/", "host": "127.0.0.1", **output}
            with urllib.request.urlopen(f"{output['url']}state.json", timeout=20) as answer:
                assert json.load(answer)["board"]["job"] == job
            with socket.create_connection(("127.0.0.1", output["port"])):
                run.send_signal(signal.SIGTERM)
                assert run.wait(20) == 0, "a viewer does not keep it alive"
            assert run.stderr.read() == ""  # type: ignore[union-attr]
        finally:
            run.kill()


@pytest.mark.slow
@pytest.mark.timing
def test_the_dashboard_exits_promptly_during_an_etcd_outage(tmp_path: Path, own_etcd: EtcdServer) -> None:
    with begin(tmp_path, "--json", "--listen", "127.0.0.1:0", "--etcd", own_etcd.url) as run:
        try:
            output = json.loads(run.stdout.readline())  # type: ignore[union-attr]
            deadline = time.monotonic() + 30
            while not was_read(output["url"]):
                assert time.monotonic() < deadline, "the job is not read"
                time.sleep(0.05)
            own_etcd.stop()
            while not etcd_error(output["url"]):
                assert time.monotonic() < deadline, "the outage is not shown"
                time.sleep(0.05)
            began = time.monotonic()
            run.send_signal(signal.SIGTERM)
            assert run.wait(20) == 0
            assert time.monotonic() - began < limit(3.0)
            assert run.stderr.read() == ""  # type: ignore[union-attr]
        finally:
            run.kill()


@pytest.mark.slow
def test_a_dashboard_that_starts_during_an_outage_reports_it(tmp_path: Path, own_etcd: EtcdServer) -> None:
    """If a probe failed or the process exited, the alert about etcd could not fire."""
    own_etcd.stop()
    with begin(tmp_path, "--json", "--listen", "127.0.0.1:0", "--etcd", own_etcd.url, "--job", "j") as run:
        try:
            url = json.loads(run.stdout.readline())["url"]  # type: ignore[union-attr]
            with urllib.request.urlopen(f"{url}livez", timeout=20) as answer:
                assert answer.status == 200
            with urllib.request.urlopen(f"{url}metrics", timeout=20) as answer:
                assert b'ftkit_etcd_up{ftkit_job="j"} 0.0' in answer.read()
            own_etcd.start()
            wait_until(lambda: was_read(url), 60)
        finally:
            run.kill()


def was_read(url: str) -> bool:
    try:
        return etcd_error(url) == ""
    except urllib.error.HTTPError as error:
        error.close()
        return False


def etcd_error(url: str) -> str:
    with urllib.request.urlopen(f"{url}state.json", timeout=20) as answer:
        return str(json.load(answer)["board"]["etcd_error"])


@pytest.mark.usefixtures("training")
def test_the_terminal_shows_the_job(tmp_path: Path, etcd_url: str, job: str) -> None:
    ours, theirs = pty.openpty()
    words = ("--terminal", "--etcd", etcd_url, "--job", job)
    with begin(tmp_path, *words, stdout=theirs, stdin=theirs, env={"COLUMNS": "110", "LINES": "30"}) as run:
        try:
            seen, deadline = "", time.monotonic() + 30
            while not ("training" in seen and "reason 3" in seen and "in quorum" in seen):
                assert time.monotonic() < deadline, seen
                if connection.wait([ours], 0.2):
                    seen += os.read(ours, 65536).decode(errors="replace")
            run.send_signal(signal.SIGTERM)
            assert run.wait(20) == 0
        finally:
            run.kill()
            os.close(theirs)
            os.close(ours)


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (("--terminal",), "--terminal needs a terminal"),
        (("--terminal", "--json"), "leave out --json"),
        (("--listen", ":80"), "0.0.0.0:80"),
        (("--etcd", "embedded"), "set --etcd to the URL"),
    ],
)
def test_invalid_options_give_a_one_line_error(tmp_path: Path, words: tuple[str, ...], error: str) -> None:
    with begin(tmp_path, *words) as run:
        _, output = run.communicate(timeout=60)
    assert (run.returncode, output.count("\n")) == (2, 1)
    assert error in output
