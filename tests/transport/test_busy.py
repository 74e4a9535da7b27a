"""A source at its limit of connections makes further clients wait, instead of failing their fetches."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection

import pytest
import torch

from transport.joiner import worker
from transport.source.connection import Limits

STATE = {"w": torch.arange(1 << 18, dtype=torch.float32)}


def test_a_fetch_outlasts_any_number_of_busy_answers(
    make_transport, make_proxy, wait_until, monkeypatch
) -> None:
    monkeypatch.setattr(worker, "BUSY_S", 0.01)
    source, joiner, answers = make_transport(limits=Limits(connections=1)), make_transport(), []
    source.publish("v", STATE)
    proxy = make_proxy(source.address, lambda proxy, before, data: answers.append(data) or data)
    with ThreadPoolExecutor() as pool:
        with closing(HTTPConnection(source.address.removeprefix("http://"))) as other:
            other.request("HEAD", "/v1/v/data", headers={"Authorization": "Bearer secret"})
            assert other.getresponse().status == 200
            fetch = pool.submit(joiner.fetch, [proxy.address], "v", None, deadline_s=60)
            wait_until(lambda: sum(b" 503 " in data for data in answers) > 3 * worker.MAX_LOST, "it retries")
        assert torch.equal(fetch.result()["w"], STATE["w"])


@pytest.mark.slow
def test_many_more_joiners_than_connections_all_get_the_state(make_transport, monkeypatch) -> None:
    """The checksums travel on another connection, for which the admitted downloads must not wait forever."""
    monkeypatch.setattr("transport.source.publication.INLINE_HASHES", 0)
    source = make_transport(limits=Limits(connections=2), chunk_bytes=1 << 16)
    source.publish("v", STATE)
    joiners = [make_transport() for _ in range(12)]
    with ThreadPoolExecutor(len(joiners)) as pool:
        for state in pool.map(
            lambda joiner: joiner.fetch([source.address], "v", None, deadline_s=50), joiners
        ):
            assert torch.equal(state["w"], STATE["w"])
