"""An etcd on a simulated host."""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path

from ftkit.etcd.embedded import find_etcd
from ftkit.lab.faults.netns import Machines


@contextlib.contextmanager
def etcd_on(machines: Machines, host: str, folder: Path) -> Iterator[str]:
    """Run etcd on a machine and return its URL."""
    url = f"http://{machines.address(host)}:2379"
    flags = [f"--listen-client-urls={url}", f"--advertise-client-urls={url}", "--log-level=error"]
    words = machines.command(host, str(find_etcd()), f"--data-dir={folder / 'etcd'}", *flags)
    with (folder / "etcd.log").open("wb") as log:
        process = subprocess.Popen(words, stdout=log, stderr=log)
    try:
        yield url
    finally:
        process.kill()
        process.wait()
