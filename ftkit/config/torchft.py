"""Make `import torchft` give ftkit in other processes. The launchers need this without importing torch."""

from __future__ import annotations

import argparse
import os
from collections.abc import Mapping
from pathlib import Path
from urllib.parse import parse_qs

from ftkit.config.settings import child_environment
from ftkit.errors import ConfigError

DIRECTORY = str(Path(__file__).parents[1] / "torchft" / "path")
"""The directory that holds ftkit's stand-in for the package torchft."""


def with_torchft(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that make a process find that stand-in before an installed torchft."""
    others = [path for path in environ.get("PYTHONPATH", "").split(os.pathsep) if path not in ("", DIRECTORY)]
    return {"PYTHONPATH": os.pathsep.join([DIRECTORY, *others])}


def follow_lighthouse(args: argparse.Namespace) -> None:
    """Under the switch, give a launcher the etcd and the job that `TORCHFT_LIGHTHOUSE` gives its replicas."""
    address, _, query = child_environment().get("TORCHFT_LIGHTHOUSE", "").partition("?")
    if not (args.torchft and address):
        return
    if args.etcd and args.etcd != address:
        raise ConfigError("--etcd and TORCHFT_LIGHTHOUSE name different servers; remove one of them")
    args.etcd = address
    args.job = parse_qs(query).get("job", [args.job])[0]
