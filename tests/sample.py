"""A pytest plugin that runs a few minutes' worth of the selected tests, in an order that a seed determines.

`make sample` uses it on the `extended` and `long` tests, with the commit's hash as the seed. CI runs the
first few tests of the same order (`share.py`).

The tests' time limits bound the duration. No test starts after `--sample-seconds`. Of the tests with a limit
above `SHORT_S`, only one is chosen, and it starts first. Tests with a limit above `LONGEST_S` are left out.
"""

from __future__ import annotations

import math
import random
import time
from collections import Counter

import pytest

SHORT_S, LONGEST_S = 400, 900
_DEADLINE = pytest.StashKey[float]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--sample-seed", default="", help="determines the order of the tests")
    parser.addoption("--sample-seconds", type=float, default=270, help="start no test after this time")


def pytest_report_header(config: pytest.Config) -> str:
    return f"sample: `make sample SAMPLE={config.option.sample_seed}` runs these tests in the same order"


def limit_s(item: pytest.Item) -> float:
    """Return the time limit of a test."""
    marker = item.get_closest_marker("timeout")
    return float(marker.args[0] if marker else item.config.getini("timeout"))


def ordered(items: list[pytest.Item], seed: str) -> list[pytest.Item]:
    """Order the tests. A function with n cases is chosen as often as √n functions with one case."""
    cases = Counter(item.nodeid.partition("[")[0] for item in items)

    def position(item: pytest.Item) -> float:
        chance = random.Random(f"{seed} {item.nodeid}").random()
        return chance * math.sqrt(cases[item.nodeid.partition("[")[0]])

    items = sorted(items, key=position)
    first = [item for item in items if SHORT_S < limit_s(item) <= LONGEST_S][:1]
    return first + [item for item in items if limit_s(item) <= SHORT_S]


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    items[:] = ordered(items, config.option.sample_seed)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> bool | None:
    """Pass over a test without a report once the time is up."""
    deadline = item.config.stash.setdefault(_DEADLINE, time.monotonic() + item.config.option.sample_seconds)
    return True if time.monotonic() > deadline else None
