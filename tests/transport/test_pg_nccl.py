"""Test the transport on its own, between three processes with a plain NCCL group of torch."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
import torch.distributed as dist

from tests.algorithms.hsdp_world import Place, World
from transport import DistributedTransport, Progress, SourceError, encode, nccl, pg
from transport.joiner.receive import Receiver
from transport.state import staging

pytestmark = [pytest.mark.gpu, pytest.mark.slow]

TIMEOUT_S = 30.0
MB = 1 << 20


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    made = World(tmp_path_factory.mktemp("world"), "", groups=1, ranks=3, device="cuda")
    yield made
    made.close()


@pytest.fixture
def run(world: World) -> Callable[..., list[Any]]:
    return lambda case, *arguments, blocks=True: world.run(as_member, case, *arguments, blocks=blocks)


class Member:
    """A rank with its transport. It counts the bytes that take each path, and can inject a fault."""

    def __init__(self, rank: int, patch: pytest.MonkeyPatch, blocks: bool) -> None:
        self.rank = rank
        self.over_nccl = self.over_http = self.host_buffers = self.num_messages = 0
        self.before_message: Callable[[int], None] = lambda number: None
        patch.setenv("TORCH_NCCL_ASYNC_ERROR_HANDLING", "0")
        options = dist.ProcessGroupNCCL.Options()
        options.config.blocking = int(blocks)
        self.torch_group = dist.new_group(backend="nccl", pg_options=options)
        dist.all_reduce(torch.zeros(1, device="cuda"), group=self.torch_group)
        torch.cuda.synchronize()
        self.group = pg.Group.of(self.torch_group, "test", timeout_s=TIMEOUT_S)
        self.transport = DistributedTransport(token="secret", chunk_bytes=MB)
        self.transport.configure(self.group)
        ports = torch.zeros(3, dtype=torch.int64)
        ports[rank] = int(self.transport.address.rpartition(":")[2])
        dist.all_reduce(ports)
        self.addresses = [f"http://127.0.0.1:{port}" for port in ports.tolist()]
        for where, name, count in (
            (nccl.Batched, "send", self._message),
            (nccl.Batched, "recv", self._message),
            (Receiver, "extent", self._extent),
            (staging, "host_buffer", self._host_buffer),
        ):
            patch.setattr(where, name, spied(getattr(where, name), count))

    def _message(self, _: object, tensors: list[torch.Tensor], *rest: object) -> None:
        self.before_message(self.num_messages)
        self.num_messages += 1
        self.over_nccl += tensors[0].nbytes

    def _extent(self, _: object, link: object, extent: Any) -> None:
        self.over_http += extent.end - extent.start

    def _host_buffer(self, nbytes: int) -> None:
        self.host_buffers += 1

    def fetch(self, sources: list[int], into: object, **options: Any) -> Any:
        return self.transport.fetch([self.addresses[s] for s in sources], "v", into, deadline_s=35, **options)


def spied(function: Callable[..., Any], spy: Callable[..., None]) -> Callable[..., Any]:
    return lambda *arguments: (spy(*arguments), function(*arguments))[1]


def as_member(place: Place, settings: dict[str, Any], case: Callable[..., Any], *arguments: Any) -> Any:
    with pytest.MonkeyPatch.context() as patch:
        member = Member(place.rank, patch, settings["blocks"])
        with member.transport:
            case(member, *arguments)
    return True


def meet() -> None:
    """Wait for all ranks, over gloo."""
    dist.all_reduce(torch.zeros(1))


def state(seed: int) -> dict[str, Any]:
    generator = torch.Generator().manual_seed(seed)

    def make(*shape: int, device: str = "cuda") -> torch.Tensor:
        return torch.rand(*shape, generator=generator).to(device)

    tied = make(600, 512)
    return {
        "large": [make(300_000 + i) for i in range(10)],
        "small": [make(7 + i).to(torch.bfloat16) for i in range(20)],
        "tied": [tied, tied.t()],
        "channels_last": make(4, 3, 8, 8).contiguous(memory_format=torch.channels_last),
        "gaps": make(1024, 600)[:, ::2],
        "empty": make(0),
        "step": make(1, device="cpu")[0],
        "on_host": make(400_000, device="cpu"),
        "lr": 0.1 * seed,
    }


def check_equal(got: Any, expected: Any) -> None:
    torch.testing.assert_close(got, expected, rtol=0, atol=0)  # This compares the devices too.


def every_kind_of_tensor(member: Member, has_tensors: bool) -> None:
    if member.rank == 0:
        member.transport.publish("v", state(1))
    if member.rank == 1:
        into, seen = state(2) if has_tensors else None, list[Progress]()
        got = member.fetch([0], into, progress=seen.append)
        check_equal(got, state(1))
        assert got["tied"][0].data_ptr() == got["tied"][1].data_ptr()
        assert into is None or got["gaps"].data_ptr() == into["gaps"].data_ptr()
        assert seen[0].bytes_done < seen[-1].bytes_done == seen[-1].bytes_total < member.over_nccl
        assert member.over_http == member.host_buffers == 0
    meet()
    member.transport.withdraw()
    one = torch.ones(1, device="cuda")
    dist.all_reduce(one, group=member.torch_group)
    assert one.item() == 3, "the group still works, also on the rank that took no part"


@pytest.mark.parametrize("has_tensors", [True, False])
def test_every_kind_of_tensor_arrives_over_nccl(run: Any, has_tensors: bool) -> None:
    assert all(run(every_kind_of_tensor, has_tensors))


def mostly_present(member: Member) -> None:
    if member.rank == 0:
        member.transport.publish("v", state(1))
    if member.rank == 1:
        into = state(1)
        into["large"][3][-1] += 1
        into["step"] += 1
        check_equal(member.fetch([0], into, reuse=True), state(1))
        assert member.over_http == 0
        assert into["gaps"].nbytes < member.over_nccl < into["gaps"].nbytes + MB // 4
    meet()


def test_tensors_that_the_joiner_has_are_not_sent(run: Any) -> None:
    """Only the changed piece, the step and the tensor with gaps, which is never compared, are sent."""
    assert all(run(mostly_present))


def two_joiners(member: Member) -> None:
    many = [torch.full((200_000,), float(i * (member.rank == 0)), device="cuda") for i in range(60)]
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    if member.rank == 0:
        member.transport.publish("v", many)
    else:
        member.fetch([0], many, joiners=member.addresses[1:])
        assert member.over_http == 0
    meet()
    member.transport.withdraw()
    assert torch.cuda.max_memory_allocated() - before <= nccl.IN_FLIGHT * (pg.SHARED + pg.LARGE)
    assert [tensor[-1].item() for tensor in many] == list(range(60))


def test_one_source_serves_two_joiners_with_a_few_buffers(run: Any) -> None:
    """The 48 MB of small tensors are packed into messages, which would duplicate them without a limit."""
    assert all(run(two_joiners))


def in_a_ring(member: Member) -> None:
    member.transport.publish("v", state(member.rank))
    meet()
    source = (member.rank + 1) % 3
    check_equal(member.fetch([source], None), state(source))
    meet()
    assert not member.group.ended


def test_ranks_that_fetch_from_each_other_do_not_deadlock(run: Any) -> None:
    """NCCL runs a rank's operations in order, so each send would wait behind a receive."""
    assert all(run(in_a_ring))


def one_side_fails(member: Member, rank: int, at: int) -> None:
    def fail(number: int) -> None:
        if number == at and member.rank == rank:
            raise RuntimeError("CUDA out of memory")

    member.before_message = fail
    if member.rank == 0:
        member.transport.publish("v", state(1))
    if member.rank == 1:
        begun = time.monotonic()
        check_equal(member.fetch([0], state(2)), state(1))
        assert time.monotonic() - begun < TIMEOUT_S / 3
        assert 0 < member.over_http <= encode(state(1)).size - (2 * MB if at else 0)
    meet()


@pytest.mark.parametrize(
    ("rank", "at", "blocks"), [(0, 0, False), (1, 0, True), (0, 10, True), (1, 10, False)]
)
def test_the_rest_comes_over_http_without_a_timeout_if_one_side_fails(
    run: Any, world: World, rank: int, at: int, blocks: bool
) -> None:
    """NCCL does not tell the other side, which may be blocked in the launch that connects the two ranks."""
    assert all(run(one_side_fails, rank, at, blocks=blocks))
    if at == 0:
        world.close()  # The launch stays blocked.


def the_source_dies(member: Member) -> None:
    if member.rank == 0:
        member.before_message = lambda number: os.kill(os.getpid(), signal.SIGKILL) if number == 6 else None
        member.transport.publish("v", state(1))
        time.sleep(TIMEOUT_S)
    if member.rank == 1:
        begun = time.monotonic()
        with pytest.raises(SourceError):
            member.fetch([0], state(2))
        assert time.monotonic() - begun < TIMEOUT_S / 3


def test_the_death_of_the_only_source_is_reported_without_a_timeout(run: Any) -> None:
    assert run(the_source_dies) == [None, True, True]
