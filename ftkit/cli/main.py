"""Import and run the chosen subcommand, and turn errors into a one-line message and an exit code.

Only the chosen subcommand is imported. Importing all of them would load torch and grpc, and would make `ftkit
status` start several times more slowly.
"""

from __future__ import annotations

import argparse
import contextlib
import difflib
import importlib
import os
import sys
from collections.abc import Sequence
from functools import partial
from types import ModuleType

from ftkit.cli.short_help import add_help
from ftkit.config import debugging
from ftkit.config.secrecy import without_secrets
from ftkit.config.settings import given
from ftkit.config.values import removed
from ftkit.errors import ConfigError, EtcdError, FtkitError
from ftkit.telemetry.logs import Origin, json_origin, plain, use_json

OVERVIEW = """\
Fault tolerant PyTorch training over etcd.

  ftkit demo                              watch training survive failures on this machine
  ftkit run --nproc-per-node 8 train.py   start a script in place of torchrun
  ftkit launch --groups 2 -- train.py     start two replicas of a script on this machine

`ftkit COMMAND --help` explains a command with examples.
"""

PURPOSES = {
    "Train": {
        "run": "start a script on one node, in place of torchrun",
        "launch": "start several replicas on this machine, and restart those that fail",
        "lighthouse": "start an etcd in place of torchft_lighthouse",
    },
    "Try ftkit and check a setup": {
        "demo": "watch training survive failures on this machine",
        "check-port": "check that a ported script trains as planned through faults",
        "doctor": "check etcd, the settings, the storage and this machine",
    },
    "Inspect a job": {
        "status": "show the members and their step, or why they are waiting",
        "watch": "follow arrivals, departures and aborts as they happen",
        "dashboard": "show a live view of the job in the browser or the terminal",
        "report": "summarize a job's faults, their costs and the skipped data",
        "stack": "print the Python stacks of a replica, even a hung one",
        "jobs": "list the jobs in an etcd with their state",
    },
    "Manage a job": {
        "drain": "ask a replica to leave at its next step boundary",
        "evict": "remove a replica, and kill it if it does not leave in time",
        "checkpoint": "list, verify or export the checkpoints in a directory",
        "delete": "delete the etcd keys of a job that is not running",
    },
    "Test a job": {
        "chaos": "inject seeded faults (kill, suspend, drain) into a running job",
        "verify": "check from the logs of all trainers that nothing was lost",
    },
}
"""The subcommands' summaries, under the headings of `ftkit --help`."""
COMMANDS = {name: text for commands in PURPOSES.values() for name, text in commands.items()}
"""The subcommands. Each is a module with `add_arguments(parser)`, `run(args)` and optionally `EXAMPLES`."""
_LAUNCHERS = ("launch", "run")
"""The subcommands that start training processes. Their output follows the setting `log_format`."""


def build_parser(chosen: str | None) -> tuple[argparse.ArgumentParser, ModuleType | None]:
    """Return the argument parser and the module of the chosen command (None if there is none).

    The parser lists all commands, but has the flags of only the chosen command.
    """
    parser = argparse.ArgumentParser(
        prog="ftkit",
        usage="ftkit [--version] [--debug] COMMAND ...",
        description=OVERVIEW,
        epilog=_command_list(),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.set_defaults(refuse=partial(_refuse, parser))
    parser.add_argument("--version", action="store_true", help="print the version and exit")
    parser.add_argument("--debug", action="store_true", help="show tracebacks and debug logs")
    commands = parser.add_subparsers(dest="command", metavar="COMMAND", prog="ftkit", help=argparse.SUPPRESS)
    command = None
    for name in COMMANDS:
        if name != chosen:
            commands.add_parser(name, add_help=False)
            continue
        command = importlib.import_module(f"ftkit.cli.{name.replace('-', '_')}")
        own = commands.add_parser(
            name,
            add_help=name not in _LAUNCHERS,
            description=command.__doc__,
            formatter_class=argparse.RawDescriptionHelpFormatter,
            epilog=getattr(command, "EXAMPLES", None),
            allow_abbrev=False,  # A new flag could make an abbreviation ambiguous.
        )
        if name in _LAUNCHERS:
            add_help(own, name)
        command.add_arguments(own)
        own.set_defaults(refuse=partial(_refuse, own))
    return parser, command


def _command_list() -> str:
    lines = ["commands:"]
    for purpose, commands in PURPOSES.items():
        lines.append(f"  {purpose}:")
        lines += [f"    {name:<12}{text}" for name, text in commands.items()]
    return "\n".join(lines)


def _refuse(parser: argparse.ArgumentParser, unknown: Sequence[str]) -> None:
    """Exit with a message that lists the unknown arguments and suggests the closest flag."""
    for word in unknown:
        if word.startswith("--") and (message := removed(word.partition("=")[0])):
            parser.error(message)
    flags = [flag for action in parser._actions for flag in action.option_strings]
    close = difflib.get_close_matches(unknown[0].partition("=")[0], flags, n=1)
    meant = f"did you mean {close[0]}?" if close else f"see {parser.prog} --help"
    parser.error(f"unrecognized arguments: {without_secrets(unknown)}; {meant}")


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command line and return its exit code."""
    words = list(sys.argv[1:] if argv is None else argv)
    with contextlib.ExitStack() as stack:
        if _command_in(words) in _LAUNCHERS:
            from ftkit.launcher.spool import spooled_streams

            stack.enter_context(spooled_streams())
        return _run_and_report(words)


def _command_in(words: Sequence[str]) -> str | None:
    return next((word for word in words if word == "--" or not word.startswith("-")), None)


def _run_and_report(words: list[str]) -> int:
    debug = debugging() or words[:1] == ["--debug"]
    try:
        return _run(words, debug)
    except FtkitError as error:
        if debug:
            raise
        hint = " (run `ftkit doctor` to diagnose)" if isinstance(error, EtcdError) else ""
        _report(f"{error}{hint}")
        return 2 if isinstance(error, ConfigError) else 1
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:  # For example, `ftkit watch | head`.
        # The interpreter flushes standard output again when it exits.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 0
    except OSError as error:
        if debug or error.filename is None:
            raise
        # For example, an unwritable folder.
        _report(f"{error.filename}: {error.strerror}")
        return 2


def _report(error: str) -> None:
    """Print the error that ends the command."""
    origin = json_origin()
    text = "\n".join(map(plain, error.split("\n")))
    sys.stderr.write((f"ftkit: {text}" if origin is None else origin.line(error, "ERROR")) + "\n")


def _run(words: list[str], debug: bool) -> int:
    if _command_in(words) == "bench":
        raise ConfigError(
            "the benchmarks are no longer installed; run `python -m scripts.bench` in the root of a clone. "
            "Its benchmark `models` replaces `steady`, `recovery` and `join`"
        )
    parser, command = build_parser(_command_in(words))
    args = argparse.Namespace()
    if command is not None and _command_in(words) == "run":
        at = words.index("run") + 1
        words[at:], args.form = command.respell(words[at:])
    # Arguments after -- belong to the launched program, even if they look like ftkit's flags.
    own = words
    rest = None
    if "--" in words:
        at = words.index("--")
        own = words[:at]
        rest = words[at + 1 :]
    args, unknown = parser.parse_known_args(own, args)
    if args.version:
        import importlib.metadata

        print(f"ftkit {importlib.metadata.version('ftkit')}")
        return 0
    if unknown:
        args.refuse(unknown)
    if command is None:
        parser.print_help()
        return 2 if words else 0
    if args.command in _LAUNCHERS and given("log_format", vars(args)) == "json":
        use_json(Origin("launch", given("job", vars(args))), stdout=True)
    if debug:
        import logging

        logging.basicConfig(level=logging.DEBUG, stream=sys.stderr)
    args.after_dashes = rest
    if rest is not None and "program" not in args:
        parser.error(f"`ftkit {args.command}` accepts no arguments after --")
    code: int = command.run(args)
    return code


if __name__ == "__main__":
    sys.exit(main())
