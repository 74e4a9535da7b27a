"""Fixtures for loopback transports that are always closed, and a bit-for-bit comparison of states."""

from __future__ import annotations

import logging
import math
import socket
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
import pytest
import torch

from tests.transport.proxy import Mangle, Proxy
from transport import HTTPTransport


@pytest.fixture
def make_transport() -> Iterator[Callable[..., HTTPTransport]]:
    made: list[HTTPTransport] = []

    def make(**settings: Any) -> HTTPTransport:
        # Use the network stack, as between hosts, unless the test asks for direct memory access.
        transport = HTTPTransport(**{"token": "secret", "same_host": False, **settings})
        made.append(transport)
        return transport

    yield make
    for transport in made:
        transport.close()


@pytest.fixture
def make_proxy() -> Iterator[Callable[..., Proxy]]:
    made: list[Proxy] = []

    def make(target: str, mangle: Mangle) -> Proxy:
        made.append(Proxy(target, mangle))
        return made[-1]

    yield make
    for proxy in made:
        proxy.close()


@pytest.fixture
def gone() -> Iterator[str]:
    """An address that refuses connections. Its port stays bound, so that no new server can take it."""
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{sock.getsockname()[1]}"


@pytest.fixture
def wait_until() -> Callable[..., None]:
    def wait(condition: Callable[[], bool], what: str, deadline_s: float = 10.0) -> None:
        deadline = time.monotonic() + deadline_s
        pause = threading.Event()
        while not condition():
            assert time.monotonic() < deadline, f"waited in vain until {what}"
            pause.wait(0.005)

    return wait


def bits(tensor: torch.Tensor) -> bytes:
    flat = tensor.detach().resolve_conj().resolve_neg().cpu().contiguous().reshape(-1)
    return b"" if not flat.numel() else flat.view(torch.uint8).numpy().tobytes()


def same(a: Any, b: Any, path: str = "") -> None:
    assert type(a) is type(b), f"{path}: {type(a)} is not {type(b)}"
    if isinstance(a, torch.Tensor):
        assert (a.dtype, a.shape) == (b.dtype, b.shape), path
        assert bits(a) == bits(b), f"{path}: the bits differ"
    elif isinstance(a, np.ndarray):
        assert (a.dtype, a.shape) == (b.dtype, b.shape), path
        assert a.tobytes() == b.tobytes(), path
    elif isinstance(a, Mapping):
        assert list(a) == list(b), f"{path}: keys, in order"
        for key in a:
            same(a[key], b[key], f"{path}/{key}")
        assert getattr(a, "default_factory", None) is getattr(b, "default_factory", None), path
    elif isinstance(a, (list, tuple, deque)):
        assert len(a) == len(b), path
        for i, (x, y) in enumerate(zip(a, b, strict=True)):
            same(x, y, f"{path}/{i}")
    elif isinstance(a, float):
        assert struct.pack("d", a) == struct.pack("d", b), path
        assert math.isnan(a) or a == b
    elif isinstance(a, complex):
        same((a.real, a.imag), (b.real, b.imag), path)
    else:
        assert a == b, path


@pytest.fixture(scope="session")
def assert_same() -> Callable[[Any, Any], None]:
    """Assert that two states have the same types, key order, and bits in their tensors and floats."""
    return same


@pytest.fixture(autouse=True)
def _plain_loggers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use the transport without ftkit. An earlier test's manager has made its warnings reach the console."""
    for name, logger in [*logging.root.manager.loggerDict.items()]:
        if name.startswith("transport.") and isinstance(logger, logging.Logger):
            monkeypatch.setattr(logger, "__class__", logging.Logger)
