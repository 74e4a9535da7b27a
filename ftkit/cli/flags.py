"""The kinds of flags that several commands have."""

from __future__ import annotations

import argparse
from typing import Any

from ftkit.config import argument
from ftkit.config.values import read_duration


def add_json(parser: argparse.ArgumentParser) -> None:
    """Add --json."""
    parser.add_argument("--json", action="store_true", help="print JSON, for programs")


def add_duration(parser: argparse.ArgumentParser, flag: str, text: str, **options: Any) -> None:
    """Add a flag whose value is a number of seconds, or a duration with units."""
    parser.add_argument(flag, type=argument(read_duration), metavar="S", help=text, **options)
