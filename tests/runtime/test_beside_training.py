"""Checkpoints and a joiner's early copy read GPU memory on other threads, without disturbing training."""

from __future__ import annotations

import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh

import ftkit
from ftkit.checkpoint.share import Share
from ftkit.runtime.checkpoints.staging import Staging
from ftkit.runtime.state.live import LiveState
from ftkit.runtime.step.collectives import Collective, Collectives
from tests.algorithms.hsdp_cases import whole
from tests.algorithms.hsdp_world import Place, World, manager
from tests.emulator.control import busy, emulated, host_syncs
from transport import HTTPTransport

pytestmark = [pytest.mark.gpu, pytest.mark.slow]

WIDTH = 256
PATIENCE_S = 20
LAYOUTS = {"one replica per GPU": 1, "FSDP2": 2, "copies": 2}
"""The number of ranks in each of the two groups."""


def make_model() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))


def make_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def rows(step: int) -> torch.Tensor:
    return torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(step))


def train(place: Place, settings: dict[str, Any], layout: str, until: int) -> tuple[int, list[Any]]:
    """Return the step at which this rank has begun, and the weights after the step `until`."""
    model = net = make_model().cuda()
    with manager(settings, checkpoint_every=2) as m:
        if layout == "FSDP2":
            ftkit.fully_shard(m, model, units=[model[0]], mesh=init_device_mesh("cuda", (place.ranks,)))
        else:
            net = ftkit.DistributedDataParallel(m, model)
        inner = make_optimizer(model)
        m.register_state({"model": model, "optimizer": inner})
        optimizer, first = ftkit.Optimizer(m, inner), m.start_step()
        while m.current_step() < until:
            optimizer.zero_grad()
            batch = rows(m.current_step()).chunk(place.groups * place.ranks)[place.number]
            net(batch.cuda()).square().mean().backward()
            optimizer.step()
    return first, [whole(p.detach()).cpu().numpy() for p in model.parameters()]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_each_layout_resumes_from_checkpoints_and_trains_the_model_of_one_process(
    layout: str, tmp_path: Path, etcd_url: str
) -> None:
    """The emulator also fails this test if a rank creates a context on another rank's GPU."""
    with closing(World(tmp_path, etcd_url, groups=2, ranks=LAYOUTS[layout], device="cuda")) as world:
        settings = {"job": f"resumed-{uuid.uuid4().hex}", "checkpoint_dir": str(tmp_path / "saved")}
        world.run(train, layout, 5, **settings)
        results = world.run(train, layout, 8, accept_changes=True, **settings)  # It is a second training.
    optimizer = make_optimizer(model := make_model())
    for step in range(8):
        optimizer.zero_grad()
        model(rows(step)).square().mean().backward()
        optimizer.step()
    for first, weights in results:
        assert first == 5
        torch.testing.assert_close([*map(torch.from_numpy, weights)], [*model.parameters()])


@pytest.fixture
def thread() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(1) as pool:
        yield pool


def tensors(count: int, size: int = 2**18) -> dict[str, torch.Tensor]:
    return {f"w{index}": torch.randn(size).cuda() for index in range(count)}


def staged(share: Share) -> bytes:
    return b"".join(data for _, _, data in share.chunks())


def content(state: dict[str, torch.Tensor]) -> bytes:
    return b"".join(state[name].cpu().numpy().tobytes() for name in sorted(state))


@emulated
def test_a_checkpoint_waits_for_the_update_but_for_no_later_kernel(thread: ThreadPoolExecutor) -> None:
    """torch's process groups take their streams from the same pool of 32 as `torch.cuda.Stream()`."""
    state = tensors(2) | {"x": torch.randn(1500, 1000).cuda().t()}
    share = Share(state)
    with busy(torch.cuda.current_stream(), *(torch.cuda.Stream() for _ in range(32))):
        thread.submit(share.stage).result(PATIENCE_S)
    assert staged(share) == content(state)

    with busy(torch.cuda.current_stream()):
        staging = thread.submit(Share({"w": state["w0"]}).stage)
        assert not wait([staging], 0.5).done
    staging.result(PATIENCE_S)


@emulated
def test_a_checkpoint_of_many_tensors_waits_for_the_gpu_no_more_often() -> None:
    """A copy to memory that is not pinned would block until it has ended."""

    def count(num: int) -> int:
        large = tensors(num)
        state, before = {"large": large, "small": tensors(num, 16)}, host_syncs()
        assert not Staging(Share(state), large.values(), set()).finish()
        return host_syncs() - before

    assert count(8) == count(1) == 3


def test_a_checkpoint_is_written_although_no_memory_can_be_pinned(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(nbytes: int) -> None:
        raise RuntimeError("CUDA error: out of memory")

    monkeypatch.setattr("ftkit.checkpoint.share.host_buffer", refuse)
    state = tensors(2)
    assert staged(Share(state)) == content(state)


@pytest.fixture
def copy_frozen() -> Iterator[Callable[[], None]]:
    """Offer frozen tensors on the GPU, and provide a function that copies them as a joining replica does."""
    frozen = tensors(2, 2**21)
    expected = content(frozen)
    with HTTPTransport(token="secret") as source, HTTPTransport(token="secret") as joiner:
        live = LiveState(source)
        live.note(frozen)

        def copy() -> None:
            into = {name: torch.zeros(2**23, dtype=torch.uint8) for name in live.regions}
            joiner.fetch_offer(source.address, into, deadline_s=PATIENCE_S)
            assert content(into) == expected

        yield copy


@emulated
def test_frozen_weights_are_served_while_training_occupies_the_gpu(copy_frozen: Callable[[], None]) -> None:
    """Each small request would otherwise wait for all kernels that training has queued."""
    with busy(torch.cuda.current_stream()):
        copy_frozen()


@emulated
def test_a_joiner_receives_pieces_while_its_own_step_occupies_the_gpu(thread: ThreadPoolExecutor) -> None:
    """Each piece would otherwise wait for all queued kernels, however fast the link is."""
    theirs = tensors(2, 2**21)
    ours = {name: torch.zeros_like(tensor) for name, tensor in theirs.items()}
    with HTTPTransport(token="secret") as source, HTTPTransport(token="secret") as joiner:
        LiveState(source).note(theirs)
        live = LiveState(joiner)
        live.note(ours)
        torch.cuda.synchronize()
        pieces, into = dict.fromkeys(live.regions, range(2**23)), live.memories()
        with busy(torch.cuda.current_stream()):
            options = {"deadline_s": PATIENCE_S, "verify": False, "pieces": pieces, "paced": False}
            thread.submit(joiner.fetch_offer, source.address, into, **options).result(PATIENCE_S)
    assert content(ours) == content(theirs)


@pytest.mark.parametrize("reader", ["checkpoint", "joiner"])
def test_a_script_captures_a_graph_while_another_thread_reads_its_tensors(
    reader: str, thread: ThreadPoolExecutor, copy_frozen: Callable[[], None]
) -> None:
    """By default, a capture fails if any thread of the process allocates memory or waits for the GPU."""
    state = tensors(2)
    read = Staging(Share(state), state.values(), set()).finish if reader == "checkpoint" else copy_frozen
    counter = torch.zeros(1, device="cuda")
    with torch.cuda.graph(torch.cuda.CUDAGraph()):
        counter.add_(1)
        assert not thread.submit(read).result(PATIENCE_S)


def test_a_script_captures_a_graph_while_the_salvager_redoes_a_bucket(thread: ThreadPoolExecutor) -> None:
    """A peer may die while `torch.compile` records a backward pass. No capture allows a wait for the GPU."""
    own, bucket, counter = (torch.full((4,), value, device="cuda") for value in (1.0, 0.0, 0.0))
    errors: list[Exception] = []
    collectives = Collectives(lambda _: None, errors.append)
    collectives.reduce(
        Collective(collectives, bucket, average=True, held=True, restore=lambda: bucket.copy_(own))
    )
    collectives.pause()
    with torch.cuda.graph(torch.cuda.CUDAGraph(), capture_error_mode="thread_local"):
        counter.add_(1)
        thread.submit(collectives.resume).result(PATIENCE_S)
    assert bucket.equal(own)
    assert not errors
