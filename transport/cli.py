"""Implement `python -m transport`, the command that serves or fetches a safetensors file or a folder.

This module defines flags, messages and exit codes. `state/` and `joiner/download.py` do the work.

If `fetch` saves a state that a process has published, tied or transposed tensors need twice the state's size
on disk for a moment. `complex128` is stored as plain bytes.
"""

from __future__ import annotations

import argparse
import getpass
import json
import logging
import os
import re
import secrets
import shlex
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Final
from urllib.parse import quote

from rich.filesize import decimal as as_size

from transport.bar import Bar
from transport.durations import seconds_of
from transport.errors import TransportError

VARIABLE: Final = "TRANSPORT_TOKEN"

EXAMPLES: Final = """\
examples:
  python -m transport serve model.safetensors
  python -m transport serve my-model/
  python -m transport serve model.safetensors --listen 10.0.0.5:4242 --token-file secret
  python -m transport fetch http://10.0.0.5:4242 http://10.0.0.6:4242 -o model.safetensors --token-file secret

The token comes from --token-file or from the variable TRANSPORT_TOKEN. Otherwise `serve` generates it.
"""


def duration(text: str) -> float:
    """Parse a flag that is a number of seconds or a duration with units."""
    seconds = seconds_of(text.strip())
    return float(text) if seconds is None else seconds


def build_parser() -> argparse.ArgumentParser:
    """Return the argument parser for the `serve` and `fetch` commands."""
    raw = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(
        prog="python -m transport",
        description="Copy safetensors files and folders from several sources at once, with checksums.",
        epilog=EXAMPLES,
        formatter_class=raw,
    )
    commands = parser.add_subparsers(dest="command", metavar="COMMAND", required=True)
    serve = commands.add_parser(
        "serve", help="serve a file or a folder until Ctrl-C", epilog=EXAMPLES, formatter_class=raw
    )
    serve.add_argument(
        "file", type=Path, help="a safetensors file or a folder; do not modify it while serving"
    )
    serve.add_argument(
        "--listen", metavar="HOST:PORT", default="127.0.0.1:0", help="the address; port 0 picks a free port"
    )
    serve.add_argument("--advertise", metavar="HOST", help="the host name that clients use for this host")
    serve.add_argument("--version", metavar="NAME", help="the version name (default: the file's name)")
    fetch = commands.add_parser(
        "fetch", help="fetch a file or a folder", epilog=EXAMPLES, formatter_class=raw
    )
    fetch.add_argument(
        "url", nargs="+", metavar="URL", help="a source; several sources share the load and tolerate failures"
    )
    fetch.add_argument(
        "-o",
        "--output",
        required=True,
        metavar="PATH",
        help="the output file, or a new or empty folder",
    )
    fetch.add_argument("--version", metavar="NAME", help="the version to fetch (default: the served one)")
    fetch.add_argument("--streams", type=int, default=4, help="total number of connections (default 4)")
    fetch.add_argument(
        "--timeout",
        type=duration,
        default=3600.0,
        metavar="S",
        help="time limit for the whole fetch, in seconds or with a unit, such as 10m",
    )
    for each in (serve, fetch):
        each.add_argument("--token-file", metavar="FILE", help="file with the token, or - for standard input")
        each.add_argument("--json", action="store_true", help="print one JSON object and nothing else")
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    """Run a command and return its exit code."""
    args = build_parser().parse_args(argv)
    logging.basicConfig(format="transport: %(message)s", level=logging.WARNING)
    try:
        return _serve(args) if args.command == "serve" else _fetch(args)
    except _Usage as error:
        sys.stderr.write(f"transport: {error}\n")
        return 2
    except (TransportError, OSError) as error:
        sys.stderr.write(f"transport: {error}\n")
        return 1
    except KeyboardInterrupt as error:
        return 143 if signal.SIGTERM in error.args else 130


class _Usage(Exception):
    """The command line arguments are invalid."""


def _token(args: argparse.Namespace) -> str:
    """Return the access token from `--token-file` or `TRANSPORT_TOKEN`, or "" if there is none."""
    if args.token_file is None:
        token = os.environ.get(VARIABLE, "")
    elif args.token_file == "-":
        token = sys.stdin.readline()
    else:
        token = Path(args.token_file).read_text(encoding="utf-8", errors="replace")
    # Editors add a byte order mark, and env files keep the quotes that a shell would remove.
    token = re.sub(r"""\A(["'])((?:(?!\1).)*)\1\Z""", r"\2", token.removeprefix("\ufeff").strip()).strip()
    if args.token_file is not None and not token:
        raise _Usage(f"--token-file {args.token_file} is empty; it must contain the token")
    if not token.isascii() or (token and not token.isprintable()):
        raise _Usage(f"the token in {args.token_file or VARIABLE} must be one line of printable ASCII")
    return token


def _serve(args: argparse.Namespace) -> int:
    from transport.http import HTTPTransport  # imported late, so that --help does not wait for torch
    from transport.state.folders import files_of

    host, colon, port = args.listen.rpartition(":")
    host = host.strip("[]")
    if not colon or not host or not port.isdecimal() or int(port) > 65535:
        raise _Usage(f"--listen must have the form HOST:PORT, such as 127.0.0.1:4242, not {args.listen}")
    advertise = args.advertise or (socket.gethostname() if host in ("0.0.0.0", "::") else None)
    given = _token(args)
    token = given or secrets.token_urlsafe(24)
    version = args.version or _name(args.file)
    ended = threading.Event()
    with (
        _on_signals(lambda _: ended.set()),
        HTTPTransport(token=token, bind=host, port=int(port), advertise=advertise) as transport,
    ):
        if args.file.is_dir():
            transport.publish_folder(version, args.file)
            size = sum(file.stat().st_size for file in files_of(args.file))
        else:
            transport.publish_file(version, args.file)
            size = args.file.stat().st_size
        if args.json:
            made = {} if given else {"token": token}
            row = {"url": transport.address, "version": version, "size": size, **made}
            sys.stdout.write(json.dumps(row) + "\n")
        else:
            sys.stdout.write(_invitation(args, transport.address, version, size, "" if given else token))
        sys.stdout.flush()
        ended.wait()
    return 0


def _name(path: Path) -> str:
    """Return the name of a file or folder, even if it was given as `.`."""
    return os.path.basename(os.path.abspath(path))


@contextmanager
def _on_signals(act: Callable[[int], None]) -> Iterator[None]:
    """Call `act` with the number of SIGINT or SIGTERM, and restore the previous handlers afterwards."""
    numbers = (signal.SIGINT, signal.SIGTERM) if threading.current_thread() is threading.main_thread() else ()
    before = {number: signal.signal(number, lambda number, _: act(number)) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _interrupt(number: int) -> None:
    """End a download with an exception, so that it deletes its partial files."""
    raise KeyboardInterrupt(number)


def _invitation(args: argparse.Namespace, url: str, version: str, size: int, made: str) -> str:
    secret = f"--token-file {shlex.quote(args.token_file)}" if args.token_file not in (None, "-") else ""
    command = f"python -m transport fetch {url} -o {shlex.quote(_name(args.file))} {secret}".rstrip()
    export = f"    export {VARIABLE}={shlex.quote(made)}\n" if made else ""
    text = (
        f"Serving {args.file} ({as_size(size)}) as {version!r} on {url}, until Ctrl-C. To fetch it:\n\n"
        f"{export}    {command}\n"
    )
    if args.file.is_dir():
        return text
    return (
        f"{text}\nor with any client that sends `Authorization: Bearer <token>`:\n\n"
        f"    {url}/v1/{quote(version, safe='')}/state.safetensors\n"
    )


def _fetch(args: argparse.Namespace) -> int:
    from transport.joiner.download import download, split_url

    try:
        found = [split_url(url) for url in args.url]
    except ValueError as error:
        raise _Usage(error) from None
    if args.streams < 1 or not args.timeout > 0:
        raise _Usage("--streams and --timeout must be positive")
    named = {version for _, version in found if version is not None} | ({args.version} - {None})
    if len(named) > 1:
        raise _Usage(
            f"the arguments name the versions {' and '.join(sorted(named))}; fetch one version at a time"
        )
    token = _token(args)
    if not token and sys.stdin.isatty() and not args.json:
        token = getpass.getpass("token: ").strip()
    if not token:
        raise _Usage(f"fetching requires the source's token; set {VARIABLE} or pass --token-file")
    shown: AbstractContextManager[Bar | None] = nullcontext() if args.json else Bar(sys.stderr)
    with _on_signals(_interrupt), shown as bar:
        done = download(
            [address for address, _ in found],
            args.output,
            version=named.pop() if named else "",
            token=token,
            deadline_s=args.timeout,
            streams=args.streams,
            progress=bar,
        )
    rate = done.size / max(done.seconds, 1e-9)
    if args.json:
        row = {
            "path": str(done.path),
            "version": done.version,
            "size": done.size,
            "seconds": round(done.seconds, 6),
            "gb_s": round(rate / 1e9, 3),
            "sources": done.sources,
        }
        sys.stdout.write(json.dumps(row) + "\n")
    else:
        by_source = ", ".join(f"{address}: {as_size(count)}" for address, count in done.sources.items())
        sys.stdout.write(
            f"{done.path}: {as_size(done.size)} in {done.seconds:.2f} s, {rate / 1e9:.2f} GB/s, verified "
            f"({by_source})\n"
        )
    return 0
