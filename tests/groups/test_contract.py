"""One table of calls and faults holds for gloo and NCCL, in ftkit's own group and in that of the switch.

A result may be used only after it is confirmed, and a rank's close never breaks an exchange of two others.
"""

import os
import time
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from threading import Timer

import pytest
import torch
import torch.distributed as dist

import ftkit
from ftkit.errors import GroupError
from ftkit.groups.store import RendezvousStore
from ftkit.torchft import groups
from tests.algorithms import hsdp_world
from tests.algorithms.hsdp_world import World

SIZE = 3
WAYS = {
    "wait": lambda work: work.wait(),
    "wait with a limit": lambda work: work.wait(timedelta(seconds=60)),
    "future": lambda work: work.get_future().wait(),
}
COLLECTIVES = "allreduce broadcast allgather allgather_into_tensor reduce_scatter reduce_scatter_tensor"
CALLS = (*COLLECTIVES.split(), "alltoall", "barrier", "recv", "exchange")


class Member:
    """One rank. Each call gives it data of rank 2, so the call cannot succeed without that rank."""

    def __init__(self, place, device, is_switched, store, folder):
        self.rank, self.device, self.is_switched = place.group, device, is_switched
        self._store, self._folder, self._count = store, folder, 0
        kinds = groups if is_switched else ftkit
        self.group = (kinds.ProcessGroupNCCL if device == "cuda" else kinds.ProcessGroupGloo)(30)

    def meet(self, timeout_s=30):
        self._count += 1
        groups.unwrapped(self.group).timeout_s = timeout_s
        self.group.configure(self._store, str(self._count), self.rank, SIZE, timeout_s=30)

    def wait_for_all(self):
        self._count += 1
        (self._folder / f"{self._count}.{self.rank}").touch()
        until = time.monotonic() + 60
        while not all((self._folder / f"{self._count}.{rank}").exists() for rank in range(SIZE)):
            assert time.monotonic() < until, "a peer has failed"
            time.sleep(0.005)

    def full(self, value, size=1):
        return torch.full((size,), float(value), device=self.device)

    def begin(self, call):
        """Return the work, its output tensors, and the values that they must get."""
        group, rank, is_switched = self.group, self.rank, self.is_switched
        own, out, parts = self.full(rank + 1), self.full(0), [self.full(0) for _ in range(SIZE)]
        owns, outs = self.full(rank + 1, SIZE), self.full(0, SIZE)
        scatter = dist.ReduceScatterOptions()
        match call, is_switched:
            case "allreduce", _:
                return (
                    group.allreduce([own], dist.AllreduceOptions() if is_switched else dist.ReduceOp.SUM),
                    [own],
                    [6],
                )
            case "broadcast", _:
                return (group.broadcast_one if is_switched else group.broadcast)(own, 2), [own], [3]
            case "allgather", _:
                return group.allgather([parts], [own]), parts, [1, 2, 3]
            case "allgather_into_tensor", True:
                return group.allgather_into_tensor_coalesced([outs], [own]), [outs], [1, 2, 3]
            case "allgather_into_tensor", False:
                return group.allgather_into_tensor(outs, own), [outs], [1, 2, 3]
            case "reduce_scatter", True:
                return group.reduce_scatter([out], [list(owns.split(1))], scatter), [out], [6]
            case "reduce_scatter", False:
                return group.reduce_scatter(out, owns.split(1)), [out], [6]
            case "reduce_scatter_tensor", True:
                return group.reduce_scatter_tensor_coalesced([out], [owns], scatter), [out], [6]
            case "reduce_scatter_tensor", False:
                return group.reduce_scatter_tensor(out, owns), [out], [6]
            case "alltoall", True:
                return group.alltoall_base(outs, owns, [], [], dist.AllToAllOptions()), [outs], [1, 2, 3]
            case "alltoall", False:
                return group.alltoall_single(outs, owns, [], []), [outs], [1, 2, 3]
            case "barrier", _:
                return group.barrier(), [], []
            case "recv", _ if rank == 2:
                group.send([own], 0).wait()
                return group.send([own], 1), [], []
            case "recv", _:
                return group.recv([out], 2), [out], [3]
        large = self.full(rank + 1, 2**18)  # NCCL cannot buffer it, so single sends would deadlock.
        peers = {peer: torch.zeros_like(large) for peer in range(SIZE) if peer != rank}
        work = group.exchange(send=dict.fromkeys(peers, large), recv=peers)
        return work, [one[-1:] for one in peers.values()], [peer + 1 for peer in peers]

    def outcome(self, call, way):
        began = time.monotonic()
        try:
            work, tensors, expected = self.begin(call)
            WAYS[way](work)
        except (GroupError, RuntimeError) as error:  # torch wraps the error of a chained future.
            if time.monotonic() - began > 20:
                return "hangs"
            return "raises" if self.group.errored() else f"raises without errored(): {error}"
        values = [value for tensor in tensors for value in tensor.tolist()]
        return "right" if values == expected else f"returns {values}"

    def close(self):
        self.group.shutdown() if self.is_switched else self.group.close()


def cell(member, call, way, fault):
    """Return what a call gives without a fault, and then while rank 2 takes no part."""
    member.meet(timeout_s=1 if fault == "timeout" else 30)
    member.wait_for_all()
    found = [member.outcome(call, way)]
    member.wait_for_all()
    if member.rank == 2 and fault == "death":
        Timer(0.2, os._exit, (9,)).start()
        time.sleep(60)
    if member.rank < 2:
        # Whoever drives the group aborts it when a peer is lost.
        abort = Timer({"abort": 0.1, "death": 1}.get(fault, 25), member.group.abort)
        abort.start()
        found += [member.outcome(call, way), member.outcome(call, way)]
        abort.cancel()
        abort.join()
    if fault != "death":
        member.wait_for_all()
    return found


def fill_table(place, _, *setup):
    os.environ["EMULATED_NCCL_PROXY_POLL_MS"] = "20"
    member = Member(place, *setup)
    cells = [(call, way, "abort") for call in CALLS for way in WAYS]
    cells += [(call, [*WAYS][number % 3], "timeout") for number, call in enumerate(CALLS)]
    table = {key: cell(member, *key) for key in [*cells, ("allreduce", "wait", "death")]}
    member.close()
    return table


def close_early(place, _, *setup):
    """Rank 2 closes its group as soon as it has connected, or right after a collective."""
    os.environ["EMULATED_NCCL_PROXY_POLL_MS"] = "20"
    found = set()
    for number in range(40):
        member = Member(place, *setup)
        member._count = 10 * number
        member.meet()
        if number % 2:
            found.add(member.outcome("allreduce", "wait"))
        if member.rank < 2:
            tensor = member.full(member.rank + 1)
            (member.group.recv if member.rank else member.group.send)([tensor], 1 - member.rank).wait()
            found.add("right" if tensor.item() == 1 else "wrong")
        member.close()
    return found


@pytest.fixture(params=["own", "switch"])
def is_switched(request):
    return request.param == "switch"


@pytest.fixture(params=["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def run(request, is_switched, tmp_path: Path, monkeypatch):
    monkeypatch.setattr(hsdp_world, "ANSWER_S", 280)
    with (
        closing(World(tmp_path, "", groups=SIZE, ranks=1, device=request.param)) as world,
        closing(RendezvousStore()) as store,
    ):
        yield lambda case: world.run(case, request.param, is_switched, store.address, tmp_path)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_each_call_gives_the_right_result_or_raises(run):
    """On NCCL, an aborted kernel ends like a successful one, and leaves garbage in its tensor."""
    *tables, dead = run(fill_table)
    assert dead is None
    for table in tables:
        assert len(table) == len(CALLS) * (len(WAYS) + 1) + 1
        assert {key: found for key, found in table.items() if found != ["right", "raises", "raises"]} == {}


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_a_ranks_close_breaks_no_exchange_of_two_others(run):
    assert run(close_early) == [{"right"}] * SIZE
