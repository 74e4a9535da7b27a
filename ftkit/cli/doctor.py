"""Check etcd, the settings, the storage and this machine, and suggest a fix for each problem.

If no etcd is specified and none runs at the default address, the command tests the etcd that `ftkit launch`
would start. In the checkpoint directory, it writes, lists, reads and deletes one small file.

Run the command on the machine, and with the environment, that a replica will use. The exit code is 2 if a
setting is invalid, and 1 if another check fails. Warnings do not count as failures.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import msgspec

from ftkit.cli.checks import Diagnosis, fail, machine, ok, torch_findings
from ftkit.cli.connect import CONNECTION, names_etcd
from ftkit.cli.etcd_checks import etcd_findings
from ftkit.cli.flags import add_json
from ftkit.cli.storage_checks import storage_finding
from ftkit.config import FIELDS, Settings, child_environment
from ftkit.config import add_arguments as add_settings
from ftkit.config.token import HOW_TO_SET, require_token
from ftkit.dashboard.text import count
from ftkit.errors import ConfigError

EXAMPLES = """\
examples:
  ftkit doctor --checkpoint-dir s3://bucket/run-7
  ftkit doctor --etcd https://10.0.0.1:2379 --etcd-ca-cert ca.pem --bind 10.0.0.7
  ftkit doctor --json | jq '.findings[] | select(.status == "fail")'
"""

_MORE = (
    "checkpoint_dir",
    "replica_id",
    "bind",
    "advertise",
    "timeout",
    "lease_ttl",
    "outage_grace",
    "takeover_after",
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags of `ftkit doctor`."""
    add_json(parser)
    parser.add_argument("--no-torch", action="store_true", help="do not import torch, which takes seconds")
    add_settings(parser, (*CONNECTION, *_MORE))


def run(args: argparse.Namespace) -> int:
    """Run all checks and print each finding as soon as it is available."""
    findings = []
    for finding in _all(args):
        findings.append(finding)
        if not args.json:
            _print(finding)
    counts = {s: sum(f.status == s for f in findings) for s in ("ok", "warn", "fail")}
    if args.json:
        print(msgspec.json.encode({"findings": findings, "counts": counts}).decode())
    else:
        print(f"{counts['ok']} ok, {count(counts['warn'], 'warning')}, {count(counts['fail'], 'failure')}")
    if any(f.check == "settings" and f.status == "fail" for f in findings):
        return 2
    return 1 if counts["fail"] else 0


def _all(args: argparse.Namespace) -> Iterator[Diagnosis]:
    with ThreadPoolExecutor() as pool:
        # This runs in parallel with the other checks.
        torch = None if args.no_torch else pool.submit(torch_findings)
        try:
            settings = Settings.from_arguments(args)
        except ConfigError as error:
            advice = (
                "correct the settings; etcd, the storage and the address are checked only with valid settings"
            )
            yield fail("settings", str(error), advice)
        else:
            yield _settings(settings)
            yield from _token(settings)
            yield from etcd_findings(settings, named=names_etcd(args))
            yield storage_finding(settings.checkpoint_dir)
            yield from machine(settings)
        if torch is not None:
            yield from torch.result()


def _settings(settings: Settings) -> Diagnosis:
    environ = child_environment()
    given = [v for field in FIELDS for v in field.variables if environ.get(v)]
    source = f"; from the environment: {', '.join(given)}" if given else ""
    return ok(
        "settings",
        f"consistent: lease {settings.lease_ttl} s < outage grace {settings.outage_grace:g} s < takeover "
        f"{settings.takeover_after:g} s; timeout {settings.timeout:g} s{source}",
    )


def _token(settings: Settings) -> Iterator[Diagnosis]:
    try:
        require_token(settings)
    except ConfigError as error:
        yield fail("token", str(error).removesuffix(f". {HOW_TO_SET}"), HOW_TO_SET)


def _print(finding: Diagnosis) -> None:
    mark = {"ok": "ok  ", "warn": "WARN", "fail": "FAIL"}[finding.status]
    if sys.stdout.isatty() and not child_environment().get("NO_COLOR"):
        mark = f"\x1b[{ {'ok': 32, 'warn': 33, 'fail': 31}[finding.status] }m{mark}\x1b[0m"
    print(f"{mark}  {finding.check}: {finding.text}", flush=True)
    if finding.advice:
        print(f"      -> {finding.advice}", flush=True)
