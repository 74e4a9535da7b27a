"""Fail each test during which a process broke a rule of NCCL or CUDA. run.py installs this plugin."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from emulated_violations import Violations


@pytest.fixture(scope="session")
def _violations() -> Violations:
    return Violations(Path(os.environ["EMULATED_NETWORK"]))


@pytest.fixture(autouse=True)
def _nccl_rules(_violations: Violations) -> Iterator[None]:
    yield
    if found := _violations.new():
        pytest.fail("\n\n".join(found), pytrace=False)
