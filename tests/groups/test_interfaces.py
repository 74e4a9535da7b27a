"""Test that gloo process groups use the interfaces in GLOO_SOCKET_IFNAME."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from ftkit.errors import Aborted, ConfigError
from ftkit.groups.gloo import ProcessGroupGloo
from ftkit.groups.store import RendezvousStore


def test_an_unknown_interface_is_refused_at_setup(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo,nowhere0")
    with pytest.raises(ConfigError, match="GLOO_SOCKET_IFNAME names nowhere0"):
        ProcessGroupGloo()


def test_ranks_with_different_numbers_of_interfaces_reduce_and_abort_on_every_device(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo,lo")
    first, second = ProcessGroupGloo(timeout_s=600), ProcessGroupGloo(timeout_s=600, interface="lo")
    with RendezvousStore() as store, first, second, ThreadPoolExecutor() as pool:
        other = pool.submit(second.configure, store.address, "p", 1, 2, timeout_s=60)
        first.configure(store.address, "p", 0, 2, timeout_s=60)
        other.result()
        assert len(second._session._devices) == 2
        for value in (1.0, 2.0, 3.0):
            tensors = [torch.full((3,), value), torch.ones(3)]
            for work in [first.allreduce(tensors[0]), second.allreduce(tensors[1])]:
                work.wait()
            assert [t.tolist() for t in tensors] == [[value + 1] * 3] * 2
        unanswered = [first.allreduce(torch.ones(3)) for _ in range(2)]
        first.abort("test")
        for work in unanswered:
            with pytest.raises(Aborted):
                work.wait()
