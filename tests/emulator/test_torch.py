"""Test the checker and the count of host synchronizations through torch."""

from __future__ import annotations

import copy
import multiprocessing
import os
import traceback
from collections.abc import Callable
from contextlib import nullcontext
from itertools import product
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from tests.emulator.control import busy, costs, emulated, host_syncs
from tests.emulator.driver import LARGE, broken_rules, communicator, on_a_thread
from tests.emulator.violations import Violations
from transport.state.staging import read_device

pytestmark = [pytest.mark.gpu, emulated]


def on_ranks(size: int, work: Callable[[int], None]) -> None:
    """Run `work(rank)` in forked processes that share an NCCL process group."""
    children = []
    for rank in range(size):
        children.append(os.fork())
        if children[-1]:
            continue
        try:
            os.environ["LOCAL_RANK"] = str(rank)
            torch.set_num_threads(1)
            torch.cuda.set_device(rank)
            store = Path(os.environ["EMULATED_NETWORK"], "store").as_uri()
            dist.init_process_group("nccl", init_method=store, rank=rank, world_size=size)
            work(rank)
            dist.destroy_process_group()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    assert [os.waitpid(child, 0)[1] for child in children] == [0] * size


def plain_training() -> None:
    # These imports are slow, so they happen only in this run, and before the ranks are forked.
    import torch._dynamo
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    def train(model: torch.nn.Module, batch: torch.Tensor) -> torch.Tensor:
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for _ in range(3):
            optimizer.zero_grad()
            model(batch).square().mean().backward()
            optimizer.step()
        return model(data.to(batch.device)).detach().cpu()

    def work(rank: int) -> None:
        expected, batch = train(copy.deepcopy(first), data), data.chunk(4)[rank].cuda()
        ddp = torch.nn.parallel.DistributedDataParallel(copy.deepcopy(first).cuda())
        torch.testing.assert_close(train(ddp, batch), expected)
        for shape, names in [((4,), ("shard",)), ((2, 2), ("replicate", "shard"))]:
            mesh, model = init_device_mesh("cuda", shape, mesh_dim_names=names), copy.deepcopy(first).cuda()
            for module in (*model, model):
                fully_shard(module, mesh=mesh)
            torch.testing.assert_close(train(model, batch), expected)

    torch.set_num_threads(1)
    first, data = torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(3))), torch.randn(8, 8)
    on_ranks(4, work)


def test_plain_ddp_fsdp2_and_hsdp_pass_the_checker_and_train_correctly() -> None:
    assert not broken_rules(plain_training, gpus=4)


def misuse() -> None:
    def work(rank: int) -> None:
        groups = [dist.new_group(), dist.new_group()]
        small, other = torch.ones(1, device="cuda"), torch.ones(1, device="cuda")
        for group in (*groups, None):
            dist.all_reduce(small, group=group)
        torch.cuda.synchronize()
        first = dist.all_reduce(small, group=groups[rank], async_op=True)
        dist.all_reduce(other, group=groups[1 - rank], async_op=True).wait()
        first.wait()
        torch.cuda.synchronize()

        # torch 2.15 serializes the calls of these groups, so the second thread calls NCCL directly.
        # That launch stays in progress, because its peer never connects.
        direct, _ = communicator()
        torch.cuda.set_device(rank)
        on_a_thread(lambda: direct.allreduce(LARGE)).result()
        dist.all_reduce(small)
        direct.abort()

    on_ranks(2, work)


def test_misuse_of_torch_process_groups_fails_the_checker() -> None:
    assert broken_rules(misuse) == {"order", "threads", "context"}


def a_new_thread_selects_a_stream(wrongly: bool) -> None:
    def select() -> None:
        with torch.cuda.device(-1 if wrongly else 1), torch.cuda.stream(stream):
            pass

    os.environ["LOCAL_RANK"] = "1"
    torch.cuda.set_device(1)
    stream = torch.cuda.Stream()
    on_a_thread(select).result()


def a_thread_waits_during_a_capture(wrongly: bool) -> None:
    one = torch.ones(1, device="cuda")
    with torch.cuda.graph(torch.cuda.CUDAGraph(), capture_error_mode="global" if wrongly else "thread_local"):
        on_a_thread(one.item).result()


def threads_use_cuda(wrongly: bool) -> None:
    a_new_thread_selects_a_stream(wrongly)
    a_thread_waits_during_a_capture(wrongly)


@pytest.mark.parametrize("wrongly", [True, False], ids=["misuse", "correct"])
def test_the_rules_for_contexts_and_captures_fire_only_on_misuse(wrongly: bool) -> None:
    assert broken_rules(threads_use_cuda, wrongly) == ({"context", "capture"} if wrongly else set())


def a_worker_asks_cuda(wrongly: bool) -> None:
    torch.ones(1, device="cuda")
    ask = torch.Tensor.is_pinned if wrongly else torch.Tensor.is_complex
    loader = torch.utils.data.DataLoader(torch.ones(1, 1), None, num_workers=1, collate_fn=ask)
    with pytest.raises(RuntimeError, match="initialization error") if wrongly else nullcontext():
        assert [*loader] == [False]


def a_checkpoint_names_another_device(wrongly: bool) -> None:
    torch.cuda.set_device(1)
    os.environ["LOCAL_RANK"] = "1"
    location = "cuda:0" if wrongly else "cuda:1"
    torch.serialization.default_restore_location(torch.ones(1).untyped_storage(), location)


def a_kernel_reads_a_copy(wrongly: bool) -> None:
    with torch.cuda.stream(side := torch.cuda.Stream()):
        batch = torch.ones(4, pin_memory=True).cuda(non_blocking=True)
    if not wrongly:
        torch.cuda.current_stream().wait_stream(side)
    batch.sum()


def a_copys_source_is_reused(wrongly: bool) -> None:
    weights, side = torch.ones(4, device="cuda"), torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        weights.to("cpu", non_blocking=True)
    if not wrongly:
        weights.record_stream(side)
    del weights
    torch.zeros(4, device="cuda")


def a_kernel_reads_an_all_reduce(wrongly: bool) -> None:
    dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
    work = dist.all_reduce(gradient := torch.ones(4, device="cuda"), async_op=True)
    if not wrongly:
        work.wait()
    gradient.sum()


def a_label_is_out_of_range(wrongly: bool) -> None:
    logits, labels = torch.ones(1, 3, device="cuda"), torch.tensor([2 + wrongly]).cuda()
    loss = torch.nn.functional.cross_entropy(logits, labels)
    for use in (loss.item, logits.sum, logits.cpu, torch.cuda.synchronize, torch.cuda.Event().record):
        with pytest.raises(RuntimeError, match="device-side assert") if wrongly else nullcontext():
            use()


def a_source_serves_while_it_trains(wrongly: bool) -> None:
    weights = torch.ones(4, dtype=torch.uint8, device="cuda")
    with torch.cuda.stream(torch.cuda.Stream()):
        next(read_device(weights, 0, 4, in_use=not wrongly))


PLANTED = {
    a_source_serves_while_it_trains: {"race"},
    a_worker_asks_cuda: {"fork"},
    a_checkpoint_names_another_device: {"context"},
    a_kernel_reads_a_copy: {"race"},
    a_copys_source_is_reused: {"race"},
    a_kernel_reads_an_all_reduce: {"race"},
    a_label_is_out_of_range: set(),
}


def planted_bugs() -> None:
    """Run each case with and without its bug, in a process of its own."""
    violations = Violations(Path(os.environ["EMULATED_NETWORK"]))
    for case, wrongly in product(PLANTED, (False, True)):
        child = multiprocessing.get_context("fork").Process(target=case, args=(wrongly,))
        child.start()
        child.join()
        found = {text.split("'")[1] for text in violations.new()}
        assert (child.exitcode, found) == (0, PLANTED[case] if wrongly else set()), (case, wrongly, found)


def test_the_device_refuses_each_planted_bug_and_accepts_its_repair() -> None:
    assert broken_rules(planted_bugs) == {"fork", "context", "race"}


def test_the_host_reads_stale_bytes_until_it_has_waited_for_a_copy() -> None:
    one, pinned = torch.ones(1, device="cuda"), torch.zeros(1, pin_memory=True)
    pinned.copy_(one, non_blocking=True)
    one.add_(1)  # The emulated stream has finished the copy by now.
    assert pinned.item() == 0
    torch.cuda.current_stream().synchronize()
    assert pinned.item() == 1


@pytest.mark.parametrize("draw", [torch.rand_like, torch.nn.functional.dropout])
def test_random_operators_use_only_the_generator_of_the_device(draw) -> None:
    ones = torch.ones(64, device="cuda")
    host, device = torch.get_rng_state(), torch.cuda.get_rng_state()
    first = draw(ones)
    assert not first.equal(draw(ones))
    torch.cuda.set_rng_state(device)
    assert first.equal(draw(ones))
    assert host.equal(torch.get_rng_state())


def test_an_lstm_computes_what_it_does_on_a_cpu() -> None:
    lstm, x = torch.nn.LSTM(2, 3), torch.rand(4, 1, 2)
    expected = lstm(x)[0]
    torch.testing.assert_close(lstm.cuda()(x.cuda())[0].cpu(), expected)


def test_the_bytes_between_host_and_device_are_counted() -> None:
    before = costs()
    numbers = torch.ones(10).cuda().clone()
    numbers[:3].cpu()
    numbers[0].item()
    with torch.cuda.stream(torch.cuda.Stream()):
        numbers[:5].to("cpu", non_blocking=True)
    torch.cuda.synchronize()
    assert costs() - before == {"waits": 4, "to device": 40, "to host": 16, "beside": 20}


def test_a_copy_to_pinned_memory_arrives_after_the_earlier_kernels() -> None:
    one, pinned = torch.ones(1, device="cuda"), torch.zeros(1, pin_memory=True)
    with busy(torch.cuda.current_stream()):
        assert pinned.copy_(one, non_blocking=True).item() == 0
    torch.cuda.synchronize()
    assert pinned.item() == 1


def test_only_the_calls_that_wait_on_a_gpu_count_as_host_synchronizations() -> None:
    def count(call: Callable[[], object]) -> int:
        before = host_syncs()
        call()
        return host_syncs() - before

    one, pinned, event = torch.ones(1, device="cuda"), torch.ones(1, pin_memory=True), torch.cuda.Event()
    event.record()
    waiting = [
        one.item,
        one.cpu,
        one.tolist,
        one.nonzero,
        pinned.cuda,
        event.synchronize,
        torch.cuda.synchronize,
    ]
    assert [*map(count, waiting)] == [1] * len(waiting)
    others = [one.sum, event.query, event.wait, lambda: pinned.copy_(one, non_blocking=True)]
    assert [*map(count, others)] == [0] * len(others)
