"""The flags and script files that the tests of `ftkit launch` use."""

from __future__ import annotations

from pathlib import Path

NO_ETCD = ("--etcd", "http://127.0.0.1:1")
"""An unreachable etcd. These scripts do not use etcd, and the launcher does not depend on it."""
FAST = ("--restart-delay", "0.05", "--max-restart-delay", "0.1")


def write(script: Path, body: str) -> Path:
    script.write_text(
        "import os, signal, subprocess, sys, time\nme = os.environ['FTKIT_REPLICA_ID']\n" + body
    )
    return script
