"""These tests show which undocumented torch behaviour a new release has changed (H7)."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

from ftkit.algorithms.torch_inside import (
    accumulates_all_gradients,
    at_end_of_backward,
    member_tables,
    outside_compiler,
    shard_groups,
    versions,
)
from ftkit.runtime.state.torch_inside import OUTSIDE, backward_id

ALGORITHMS = Path(__file__).resolve().parents[2] / "ftkit" / "algorithms"


@pytest.fixture
def alone(tmp_path: Path) -> Iterator[None]:
    """Create a process group that contains only this process."""
    dist.init_process_group("gloo", init_method=f"file://{tmp_path}/store", rank=0, world_size=1)
    try:
        yield
    finally:
        dist.destroy_process_group()


def test_fsdp_calls_the_hooks_of_its_shards_in_the_backward_pass_or_in_its_last_callback(alone: None) -> None:
    """The embedding's hook is last, because its input needs no gradient. A nested callback runs later."""
    model = nn.Sequential(nn.Embedding(5, 4), nn.Linear(4, 4))
    for layer in model:
        fully_shard(layer)
    fully_shard(model)
    seen: list[tuple[str, int]] = []

    def arrived(name: str, parameter: torch.Tensor) -> None:
        assert parameter.grad is not None
        if not seen:
            at_end_of_backward(lambda: at_end_of_backward(lambda: seen.append(("end", backward_id()))))
        seen.append((name, backward_id()))

    for name, parameter in model.named_parameters():
        parameter.register_post_accumulate_grad_hook(lambda p, name=name: arrived(name, p))
    for _ in range(2):
        seen.clear()
        model(torch.arange(3)).sum().backward()
        assert [name for name, _ in seen] == ["1.weight", "1.bias", "0.weight", "end"]
        assert len({number for _, number in seen} - {OUTSIDE}) == 1
        assert seen[0][1] != OUTSIDE
    assert backward_id() == OUTSIDE


def test_fsdp_calls_the_hooks_of_parameters_that_are_unfrozen_later(alone: None) -> None:
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    model[0].requires_grad_(False)
    fully_shard(model)
    model(torch.ones(1, 4)).sum().backward()
    model.requires_grad_(True)
    seen = []
    model[0].weight.register_post_accumulate_grad_hook(seen.append)
    model(torch.ones(1, 4)).sum().backward()
    assert len(seen) == 1


def test_the_gradient_sync_switches_of_fsdp_can_be_read(alone: None) -> None:
    """On a one-dimensional mesh, the first switch has no effect in torch itself."""
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    fully_shard(model[0])
    fully_shard(model)
    groups = shard_groups(model)
    assert [len(group.parameters) for group in groups] == [2, 2]
    assert set().union(*(group.parameters for group in groups)) == set(model.parameters())
    for switch in (model.set_requires_all_reduce, model.set_requires_gradient_sync):
        for on in (False, True):
            switch(on)
            assert {group.averages for group in groups} == {on}


def private_uses(source: str) -> list[str]:
    """Return the names with a leading underscore that a module uses from torch."""
    found = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ImportFrom | ast.Import):
            module = getattr(node, "module", None)
            names = [f"{module}.{a.name}" if module else a.name for a in node.names]
        elif isinstance(node, ast.Attribute):
            names = [ast.unparse(node)]
        else:
            continue
        names = [n for n in names if n.startswith("torch.") and n != "torch.__version__"]
        found += [n for n in names if any(part.startswith("_") for part in n.split("."))]
    return found


def test_only_one_file_uses_undocumented_parts_of_torch() -> None:
    for path in ALGORITHMS.glob("*.py"):
        if path.name != "torch_inside.py":
            assert not private_uses(path.read_text()), path.name
    assert private_uses((ALGORITHMS / "torch_inside.py").read_text())
    assert private_uses("from torch.distributed._fsdp import x")
    assert private_uses("import torch\ntorch._C.f()")


def test_autograd_grad_can_be_distinguished_from_backward() -> None:
    x, seen = torch.ones(1, requires_grad=True), []
    y = x + 1
    y.register_hook(lambda _: seen.append(accumulates_all_gradients()))
    torch.autograd.grad(y, x)
    y.backward()
    assert seen == [False, True]


def test_version_counters_and_member_tables_show_changes_to_a_module() -> None:
    model = nn.Linear(1, 1)
    tables, (before,) = member_tables(model), versions([model.weight])
    nn.init.ones_(model.weight)
    model.extra = nn.ReLU()
    assert versions([model.weight]) == [before + 1]
    assert [name for table in tables for name in table] == ["weight", "bias", "extra"]


@pytest.mark.slow
@pytest.mark.filterwarnings("default")
def test_a_function_stays_outside_the_compiler_if_the_compiler_skips_its_wrapper() -> None:
    """The compiler skips code that it has once failed to trace, and all wrappers share their code."""
    traced = []

    def inner(x):
        traced.append(torch.compiler.is_dynamo_compiling())
        return x + 1

    skipped = torch.compiler.disable(outside_compiler(inner), recursive=False)
    torch.compiler.reset()
    assert torch.compile(lambda x: skipped(x) * 2, backend="eager")(torch.ones(1)) == 4
    assert traced == [False]
