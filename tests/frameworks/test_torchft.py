"""Scripts that were written for torchft run when they import from `ftkit.torchft`."""

from __future__ import annotations

import ast
import copy
import importlib
import inspect
import os
import re
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import pytest
import torch

import ftkit
from ftkit import torchft
from ftkit.config.arguments import SettingArguments
from ftkit.errors import ConfigError
from ftkit.torchft.arguments import NAMES, NOT_NEEDED
from tests.cli.conftest import Running
from tests.support.programs import TORCHFT_IMPORT

pytestmark = pytest.mark.usefixtures("fork_server")

SCRIPT = Path(__file__).with_name("torchft_script.py")

TRIAL = """
import hashlib, os, signal
from pathlib import Path

def look(manager, model):
    if manager.current_step() == 10 and manager.replica_id.endswith("1") and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if manager.current_step() == 30:
        bits = b"".join(p.detach().numpy().tobytes() for p in model.parameters())
        print("end", manager.current_step(), hashlib.sha256(bits).hexdigest(), flush=True)
"""


def changed_import() -> str:
    """Return a script whose only edit is its import, with test code in its loop."""
    script = TORCHFT_IMPORT
    step = "optimizer.step()\n" + 12 * " "
    script = script.replace(step, f"{step}look(manager, model)\n{12 * ' '}").replace("1000", "30")
    return f"from trial import look\n{script}"


@pytest.mark.slow
@pytest.mark.parametrize(
    "is_minimal", [False, True], ids=["with all of torchft's arguments", "with only its import changed"]
)
def test_a_script_for_torchft_trains_and_a_killed_replica_comes_back(
    tmp_path: Path, etcd_url: str, job: str, is_minimal: bool
) -> None:
    script = changed_import() if is_minimal else SCRIPT.read_text(encoding="utf-8")
    (tmp_path / "train.py").write_text(script, encoding="utf-8")
    (tmp_path / "trial.py").write_text(TRIAL, encoding="utf-8")
    kept = {k: v for k, v in os.environ.items() if not k.startswith(("FTKIT_", "ETCDCTL_"))}
    words = ["launch", "--groups", "2", "--restart-delay", "0.1", "--etcd", etcd_url, "--job", job]
    running = Running([*words, "--", "train.py"], tmp_path, kept)
    try:
        assert running.wait(90) == 0, running.text
    finally:
        if running.process.poll() is None:
            running.process.kill()
    ends = re.findall(r"end (\d+) (\w+)", running.text)
    assert len(ends) == 2, running.text
    assert ends[0] == ends[1]
    assert (tmp_path / "killed").exists()


def test_torchft_arguments_are_translated(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    pg = torchft.ProcessGroupGloo(timeout=5)
    with torchft.Manager(
        pg,
        None,
        None,
        1,
        world_size_mode=torchft.WorldSizeMode.FIXED_WITH_SPARES,
        checkpoint_transport=torchft.HTTPTransport(timeout=5, num_chunks=0),
        rank=0,
        world_size=1,
        heartbeat_interval=0.1,
        alone=True,
        handle_sigterm=False,
    ) as manager:
        assert isinstance(manager, ftkit.Manager)
        settings = manager.settings
        assert (settings.max_replicas, settings.transport, settings.group_world_size) == (1, "http", 1)
        assert "heartbeat_interval is not needed" in caplog.text
        manager.start_quorum(allow_heal=True)
        tensor = torch.ones(2)
        assert manager.allreduce(tensor, reduce_op=torch.distributed.ReduceOp.SUM).wait()
        with pytest.raises(ConfigError, match="supports AVG and SUM"):
            manager.allreduce(tensor, reduce_op=torch.distributed.ReduceOp.BAND)
        assert manager.should_commit(timeout=5)
        inner = torch.optim.SGD([torch.ones(1, requires_grad=True)])
        assert torchft.Optimizer(manager, inner).optim is inner
        manager.shutdown(wait=False)


def test_local_training_uses_gloo_although_the_script_passes_nccl() -> None:
    """torchft's own scripts pass NCCL on a machine with GPUs."""

    class OnDevice(torchft.ProcessGroupGloo):
        takes_host_tensors = torchft.ProcessGroupNCCL.takes_host_tensors

    model = torch.nn.Linear(1, 1)
    inner, outer = (torch.optim.SGD(model.parameters(), lr=0.1) for _ in range(2))
    with (
        torchft.Manager(OnDevice(), None, None, 1, alone=True, handle_sigterm=False) as manager,
        torchft.DiLoCo(manager, [model], inner, outer, 2, backup_device=torch.device("cpu")),
    ):
        for _ in range(4):
            model(torch.ones(1)).backward()
            inner.step()
        assert manager.current_step() == 2


def test_samples_are_split_over_all_ranks_of_all_groups() -> None:
    """The argument names of both newer and older torchft releases work."""
    new = [torchft.DistributedSampler(range(8), g, 2, r, 2, shuffle=False) for g in (0, 1) for r in (0, 1)]
    assert [list(sampler) for sampler in new] == [[0, 4], [1, 5], [2, 6], [3, 7]]
    old = torchft.DistributedSampler(
        range(8), replica_group=1, num_replica_groups=2, rank=0, num_replicas=2, shuffle=False
    )
    assert list(old) == [2, 6]


def test_unsupported_names_can_be_imported_and_suggest_an_alternative() -> None:
    """Scripts import more than they use."""
    from ftkit.torchft import ManagedProcessGroup, ProcessGroupXCCL

    with pytest.raises(ConfigError, match=r"ftkit\.replicate"):
        ManagedProcessGroup(None)
    with pytest.raises(ConfigError, match="XPUs are not supported"):
        ProcessGroupXCCL(timeout=5)
    with pytest.raises(ConfigError, match="no lighthouse"):
        torchft.Manager(None, None, None, 1, lighthouse_addr="http://somewhere:29510")
    assert not hasattr(torchft, "Lighthouse")


def test_torchft_submodules_can_be_imported() -> None:
    """A script can replace `torchft` with `ftkit.torchft` in every import."""
    for module in ("checkpointing.pg_transport", "process_group", "coordination", "utils"):
        assert importlib.import_module(f"ftkit.torchft.{module}") is torchft


def test_a_fixed_size_with_spares_needs_the_size() -> None:
    with pytest.raises(ConfigError, match="needs min_replica_size"):
        torchft.Manager(world_size_mode=torchft.WorldSizeMode.FIXED_WITH_SPARES, alone=True)


def test_torchft_keywords_and_the_managed_group_work() -> None:
    model = torch.nn.Linear(1, 1)
    with torchft.Manager(
        checkpoint_transport=torchft.HTTPTransport(), alone=True, handle_sigterm=False
    ) as manager:
        assert type(manager.settings.transport) is str  # The keeper receives it as JSON.
        manager.register_state_dict_fn(
            key="m", load_state_dict=model.load_state_dict, state_dict=model.state_dict
        )
        manager.load_state_dict(state_dict={"step": 7, "batches_committed": 7})
        assert torchft.Optimizer(manager, optim=torch.optim.SGD(model.parameters())).manager is manager
        wrapped = torchft.DistributedDataParallel(manager, model)
        copy.deepcopy(wrapped)
        assert manager.start_quorum() == 7
        torch.distributed.all_reduce(tensor := torch.ones(2), group=wrapped.process_group)
        assert tensor.tolist() == [wrapped.process_group.size()] * 2
        with pytest.raises(ConfigError, match="supports AVG and SUM"):
            torch.distributed.all_reduce(tensor, torch.distributed.ReduceOp.BAND, wrapped.process_group)
    with torchft.ProcessGroupGloo() as group, pytest.raises(ConfigError, match="call `configure`"):
        group.reconfigure(None)
    assert type(group) is ftkit.ProcessGroupGloo


@pytest.mark.parametrize("outcome", ["result", "error", "timeout"])
def test_a_wrapped_future_that_fails_gives_the_default_and_fails_the_step(outcome: str) -> None:
    with torchft.Manager(alone=True, handle_sigterm=False) as manager:
        manager.start_quorum()
        future = torch.futures.Future()
        wrapped = manager.wrap_future(future, False, timedelta(0) if outcome == "timeout" else None)
        if outcome != "timeout":
            future.set_result(True) if outcome == "result" else future.set_exception(OSError("lost"))
        assert wrapped.wait() == manager.should_commit() == (outcome == "result")


def _public(body: list[ast.stmt]) -> list:
    return [node for node in body if re.fullmatch(r"__init__|(?!main$)[^_].*", getattr(node, "name", ""))]


def _unknown_keywords(node: ast.FunctionDef, function) -> set[str]:
    """Return the parameters of torchft's function that ftkit's does not accept by name."""
    theirs = {argument.arg for argument in node.args.args + node.args.kwonlyargs} - {"self", "cls"}
    own = inspect.signature(function).parameters
    if function is torchft.Manager.__init__:
        known = {*inspect.signature(ftkit.Manager).parameters, *SettingArguments.__annotations__}
        return theirs - {*known, *NAMES, *NOT_NEEDED, "lighthouse_addr", "world_size_mode"}
    if any(one.kind is one.VAR_KEYWORD for one in own.values()):
        return set()
    return theirs - {*own, *inspect.getclosurevars(function).nonlocals.get("names", ())}


@pytest.mark.extended
def test_the_names_and_keywords_of_the_published_package_work_or_give_advice(tmp_path: Path) -> None:
    command = [sys.executable, "-I", "-m", "pip", "install", "-q", "--no-deps", "--no-compile", "--target"]
    subprocess.run([*command, str(tmp_path), "torchft-nightly==2026.10.26"], check=True)
    root, nodes, missing = tmp_path / "torchft", {}, []
    for path in (*root.glob("[!_]*.py"), *root.glob("checkpointing/[!_]*.py")):
        found = _public(ast.parse(path.read_text(encoding="utf-8")).body)
        if found and not path.stem.endswith(("_test", "_bench", "_dummy_context")):
            importlib.import_module(".".join(["ftkit", *path.relative_to(tmp_path).with_suffix("").parts]))
            nodes |= {node.name: node for node in found}

    def methods(node) -> dict:
        bases = (nodes[base.id] for base in node.bases if getattr(base, "id", "") in nodes)
        inherited = {name: one for base in bases for name, one in methods(base).items()}
        return inherited | {one.name: one for one in _public(node.body)}

    assert {"Manager", "PGTransport"} <= nodes.keys()
    for name, node in nodes.items():
        own = getattr(torchft, name)
        if name not in torchft.__all__:
            with pytest.raises(ConfigError, match=f"{name} is not in ftkit: ."):
                own()
            continue
        for method, theirs in methods(node).items():
            function = getattr(own, method, None)
            has_own_arguments = name.startswith("ProcessGroup") and method != "__init__"  # as documented
            if function is None:
                missing.append(f"{name}.{method}")
            elif inspect.isfunction(function) and not has_own_arguments:
                missing += [f"{name}.{method}({word}=)" for word in _unknown_keywords(theirs, function)]
    assert missing == ["ProcessGroupGloo.__init__(pg=)"]  # torchft's class inherits that from its wrapper.
