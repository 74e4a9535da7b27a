"""Programs that import torchft itself run on ftkit under the switch, with torchft's calls and variables."""

from __future__ import annotations

import copy
import inspect
import os
import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

import ftkit
from ftkit import torchft
from ftkit.errors import ConfigError, QuorumTimeout
from ftkit.manager import state_of
from ftkit.torchft import groups, switch
from ftkit.torchft.arguments import translate
from ftkit.torchft.store import meet_at_store
from tests.algorithms.conftest import DEADLINE_S
from tests.cli.conftest import Running

HSDP = """
import importlib.util, os, signal, time
from pathlib import Path
import torch, torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch.distributed.fsdp import fully_shard

assert importlib.util.find_spec("torchft")
import torchft
from torchft.process_group import ManagedProcessGroup

index = int(os.environ["REPLICA_GROUP_ID"])
dist.init_process_group("gloo", rank=0, world_size=1, store=dist.HashStore())
manager = torchft.Manager(torchft.ProcessGroupGloo(), None, None, 2, replica_id=f"titan_{index}")
group = ManagedProcessGroup(manager).register("replicas")
model, progress = fully_shard(torch.nn.Linear(4, 2)), {"step": 0}
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

def load(state):
    progress.update(state["progress"])
    model.load_state_dict(state["model"])

manager.set_state_dict_fns(load, lambda: {"progress": progress, "model": model.state_dict()})
while manager.current_step() < 12:
    manager.start_quorum()
    optimizer.zero_grad()
    model(torch.randn(3, 4)).sum().backward()
    for parameter in model.parameters():
        dist.all_reduce(parameter.grad.to_local(), dist.ReduceOp.AVG, group)
    if manager.should_commit():
        optimizer.step()
        progress["step"] += 1
    own = torch.tensor(index + 1.0)
    found = [functional.all_reduce(own, op, group).item() for op in ("sum", "max", "min")]
    if progress["step"] == 5 and index and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
print("end", progress["step"], found, model.weight.to_local().sum().item(), flush=True)
manager.shutdown()
"""


@pytest.mark.slow
def test_an_unedited_program_reduces_over_the_managed_group_through_a_kill(
    tmp_path: Path, etcd_url: str, job: str
) -> None:
    """It makes the calls of torchtitan's HSDP mode, including the metrics after the update.

    The trainers are not forked, because the switch acts through PYTHONPATH.
    """
    (tmp_path / "train.py").write_text(HSDP, encoding="utf-8")
    kept = {k: v for k, v in os.environ.items() if not k.startswith(("FTKIT_", "ETCDCTL_"))}
    words = ["launch", "--torchft", "--groups", "2", "--etcd", etcd_url, "--job", job]
    running = Running([*words, "--", "train.py"], tmp_path, kept)
    try:
        assert running.wait(110) == 0, running.text
    finally:
        if running.process.poll() is None:
            running.process.kill()
    first, second = re.findall(r"end (12 .*)", running.text)
    assert first == second
    assert "[3.0, 2.0, 1.0]" in first
    assert (tmp_path / "killed").exists()


@pytest.mark.slow
@pytest.mark.extended
def test_one_call_switches_this_process_gives_the_variables_for_others_and_starts_an_etcd(
    tmp_path: Path,
) -> None:
    """Ray's workers import torchft in processes that the script has not written."""
    child = (
        "import torchft; manager = torchft.Manager(torchft.ProcessGroupGloo(), None, None, 1);"
        "manager.start_quorum(); assert manager.should_commit(); manager.shutdown()"
    )
    script = (
        "import os, subprocess, sys, ftkit.torchft; os.environ.update(ftkit.torchft.install());"
        "from torchft.coordination import LighthouseServer; server = LighthouseServer('[::]:0', 1);"
        "os.environ['TORCHFT_LIGHTHOUSE'] = server.address();"
        f"subprocess.run([sys.executable, '-c', {child!r}], check=True); server.shutdown()"
    )
    kept = {k: v for k, v in os.environ.items() if not k.startswith(("FTKIT_", "ETCDCTL_"))}
    subprocess.run([sys.executable, "-c", script], env=kept | {"TMPDIR": str(tmp_path)}, check=True)


def test_torchfts_variables_apply_under_the_switch_and_are_named_otherwise(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("TORCHFT_TIMEOUT_SEC", "17")
    monkeypatch.setenv("TORCHFT_USE_OTEL", "true")
    for kind, seconds in ((switch.Manager, 17), (torchft.Manager, 9)):
        with kind(None, None, None, 1, True, timedelta(seconds=9), alone=True, handle_sigterm=False) as made:
            assert made.settings.timeout == seconds
        assert "TORCHFT_USE_OTEL has no effect" in caplog.text
        assert ("TORCHFT_TIMEOUT_SEC has no effect" in caplog.text) == (kind is torchft.Manager)
    monkeypatch.setenv("TORCHFT_LIGHTHOUSE", "http://127.0.0.1:1?job=a&min_replicas=3")
    found = translate((), {"min_replica_size": 2}, is_switched=True)
    assert (found["etcd"], found["job"], found["min_replicas"]) == ("http://127.0.0.1:1", "a", 3)
    with pytest.raises(ConfigError, match="invalid options: size"):
        translate((), {"lighthouse_addr": "127.0.0.1:1?size=3"}, is_switched=True)


def test_the_switch_spares_a_long_pause_unless_the_user_limits_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """torchft's `timeout` limits only its own calls, so its programs evaluate for much longer than that."""

    def grace_s(kind: type[torchft.Manager]) -> float:
        with kind(None, None, None, 1, timeout=4, alone=True, handle_sigterm=False) as made:
            return made.settings.hang_grace

    assert (grace_s(switch.Manager), grace_s(torchft.Manager)) == (24 * 3600, 8)
    monkeypatch.setenv("FTKIT_HANG_GRACE", "30")
    assert grace_s(switch.Manager) == 30


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_start_quorum_obeys_its_timeout_and_shrink_only(etcd_url: str, job: str) -> None:
    options = {"etcd": etcd_url, "handle_sigterm": False}
    with (
        pytest.raises(QuorumTimeout, match=r"within 0\.2 s"),
        torchft.Manager(min_replica_size=2, job=f"{job}-few", **options) as lonely,
    ):
        lonely.start_quorum(timeout=timedelta(seconds=0.2))

    def join() -> None:
        with torchft.Manager(replica_id="b", job=job, **options) as late:
            late.start_quorum()
            assert late.should_commit()

    with ThreadPoolExecutor(1) as pool, torchft.Manager(replica_id="a", job=job, **options) as manager:

        def step(**given: bool) -> int:
            manager.start_quorum(**given)
            size = manager.num_participants()
            assert manager.should_commit()
            return size

        step(shrink_only=True)
        joined = pool.submit(join)
        while manager._engine.step.quorums.enterable() is None and not joined.done():
            assert step(shrink_only=True) == 1
        assert [step(shrink_only=True) for _ in range(3)] == [1, 1, 1]
        assert [step(), step()] == [1, 2]
        joined.result(DEADLINE_S)


def test_the_ranks_meet_at_a_store_that_already_runs() -> None:
    """Rank 0 must not fail on the port, and a second start must not read the first one's address."""
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    given = {"master_addr": "127.0.0.1", "master_port": store.port, "group_world_size": 2}
    for _ in range(2):
        with (
            meet_at_store(given | {"group_rank": 0}) as first,
            meet_at_store(given | {"group_rank": 1}) as second,
        ):
            assert first == second
            dist.TCPStore(first["master_addr"], first["master_port"], timeout=timedelta(seconds=30))
            assert first["master_port"] != store.port


def test_the_groups_and_transports_take_torchfts_calls_without_a_manager() -> None:
    members = [groups.ProcessGroupGloo(timedelta(seconds=30)) for _ in range(2)]
    options = groups.ReconfigureOptions(7, [member.get_reconfigure_handle() for member in members])
    state = {"step": 3, "weights": torch.arange(5.0)}

    def run(rank: int) -> None:
        group, into = members[rank], {"weights": torch.zeros(5)}
        group.reconfigure(options).wait()
        dist.all_reduce(total := torch.tensor([rank + 1.0]), dist.ReduceOp.MAX, group)
        assert (total.item(), group.rank(), group.size()) == (2.0, rank, 2)
        over_group = torchft.PGTransport(group, timedelta(seconds=30), "cpu", lambda: into)
        if rank:
            assert over_group.recv_checkpoint(0, "", 3)["step"] == 3
            assert torch.equal(into["weights"], state["weights"])
        else:
            over_group.send_checkpoint([1], 3, state)
        group.barrier().wait()
        over_group.shutdown()
        group.close()
        group.shutdown()

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(run, range(2)))
    source = torchft.HTTPTransport(timedelta(seconds=30))
    source.send_checkpoint([], 3, state)
    torch.testing.assert_close(torchft.HTTPTransport().recv_checkpoint(0, source.metadata(), 3), state)
    source.shutdown()


@pytest.mark.parametrize("name", ["user", "~sorts last"])
@pytest.mark.parametrize("kind", [float, torch.tensor])
def test_a_joiner_gets_the_current_rate_although_the_script_sends_a_cached_optimizer_state(
    kind, name
) -> None:
    """torchtitan caches that state at its start, so its joiner's first update had the first step's rate."""

    def replica(rate, received=None):
        model = torch.nn.Linear(1, 1)
        inner = torch.optim.Adam(model.parameters(), lr=kind(0.5))
        cached = copy.deepcopy(inner.state_dict())
        with switch.Manager(alone=True, handle_sigterm=False) as manager:
            optimizer = switch.Optimizer(manager, inner)
            manager.register_state_dict_fn(name, inner.load_state_dict, lambda: cached)
            optimizer.zero_grad()
            optimizer.step()
            inner.param_groups[0].update(lr=kind(rate), betas=(rate, 0.9))
            state = state_of(manager)
            assert state.optimizers() == [inner], "the replicas must compare it"
            if received is not None:
                state.load(received)
            return state.save(), inner.param_groups[0]

    group = replica(0.5, received=replica(0.25)[0])[1]
    assert (group["lr"], type(group["lr"]), group["betas"]) == (0.25, type(kind(0.5)), (0.25, 0.9))


def test_local_training_takes_torchfts_merge_and_several_callbacks_only_under_the_switch() -> None:
    for module, keeps in ((switch, False), (torchft, True)):
        model = torch.nn.Linear(1, 1)
        inner = torch.optim.SGD(model.parameters(), lr=0.1)
        with module.Manager(alone=True, handle_sigterm=False) as manager:
            if module is switch:
                manager.register_state_dict_fn("a", inner.load_state_dict, inner.state_dict)
                manager.register_state_dict_fn("b", model.load_state_dict, model.state_dict)
            local = module.DiLoCo(manager, [model], inner, None, 2)
            assert isinstance(local, ftkit.DiLoCo)
            assert local._global._keep_overlap == keeps
            assert sorted(local._script.save()) == ([] if keeps else ["a", "b"])


def test_local_training_under_the_switch_refuses_a_step_that_would_not_join() -> None:
    """The replica would otherwise train alone for ever."""
    model = torch.nn.Linear(1, 1)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    stored = inner.step
    with (
        switch.Manager(alone=True, handle_sigterm=False) as manager,
        switch.LocalSGD(manager, model, inner, 2),
    ):
        with pytest.raises(ConfigError, match="stored before"):
            stored()
        scheduler = torch.optim.lr_scheduler.StepLR(inner, 1)  # It wraps the method too.
        for _ in range(4):
            model(torch.ones(1)).backward()
            inner.step()
            scheduler.step()
        assert manager.current_step() == 2


@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
def test_a_replica_that_starts_late_holds_up_no_round_and_still_gets_the_result(
    etcd_url: str, job: str
) -> None:
    """Its callbacks need the name that `with` binds, as those of torchft's own programs do."""
    has_entered, may_step = threading.Event(), threading.Event()

    def train(name: str) -> list[float]:
        model, is_late = torch.nn.Linear(2, 1), name == "late"
        inner, bound = torch.optim.SGD(model.parameters(), lr=0.1), []

        def load(state: dict) -> None:
            assert bound
            inner.load_state_dict(state)

        options = {"replica_id": name, "etcd": etcd_url, "job": job, "handle_sigterm": False}
        with (
            switch.Manager(None, load, inner.state_dict, 1, **options) as manager,
            switch.LocalSGD(manager, model, inner, 2) as local,
        ):
            bound.append(local)
            if is_late:
                has_entered.set()
            assert (may_step if is_late else has_entered).wait(DEADLINE_S)
            while manager.current_step() < 3:
                inner.zero_grad()
                model(torch.ones(2)).backward()
                inner.step()
            may_step.set()
        return model.weight.tolist()

    with ThreadPoolExecutor(2) as pool:
        early, late = pool.map(train, ["early", "late"])
    assert early == late


def test_a_failed_collective_raises_a_runtime_error_unless_the_wrapper_swallows_it() -> None:
    group, tensor = groups.ProcessGroupGloo(), torch.ones(1)
    with pytest.raises(RuntimeError, match="not configured"):
        group.allreduce([tensor], dist.ReduceOp.SUM).wait()
    with groups.ErrorSwallowingProcessGroupWrapper(group) as wrapper:
        assert wrapper.allreduce([tensor], dist.ReduceOp.SUM).wait()
        assert "not configured" in str(wrapper.error())
        wrapper.reconfigure(groups.ReconfigureOptions(1, [wrapper.get_reconfigure_handle()]))
        assert wrapper.allreduce([tensor], dist.ReduceOp.SUM).get_future().wait() == [tensor]
        assert wrapper.error() is None


def test_under_the_switch_the_unnamed_groups_of_one_host_get_different_names(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    first, second = (translate((), {"store_port": port}, is_switched=True) for port in (1, 2))
    assert first["replica_id"] != second["replica_id"]
    monkeypatch.setenv("FTKIT_REPLICA_ID", "named")
    assert "replica_id" not in translate((), {"store_port": 1}, is_switched=True)


def test_a_missing_class_may_be_a_base_class_and_an_annotation() -> None:
    class Own(torchft.CheckpointTransport[dict]):
        client: torchft.LighthouseClient | None

    assert torchft.LighthouseClient | None
    with pytest.raises(ConfigError, match="CheckpointTransport is not in ftkit"):
        Own()


@pytest.mark.slow
@pytest.mark.extended
def test_ftkit_run_has_the_switch_too(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text("import torchft; print('from', torchft.Manager.__module__)")
    kept = {k: v for k, v in os.environ.items() if not k.startswith(("FTKIT_", "ETCDCTL_"))}
    running = Running(["run", "--torchft", "--standalone", "train.py"], tmp_path, kept)
    assert running.wait(110) == 0, running.text
    assert "from ftkit.torchft.switch" in running.text


def test_torch_can_inspect_the_modules_of_the_switch(monkeypatch: pytest.MonkeyPatch) -> None:
    """It does so when a script creates its first optimizer, which may be after `import torchft`."""
    modules = dict(sys.modules)
    monkeypatch.setattr(switch, "sys", SimpleNamespace(modules=modules))
    switch.replace_torchft()
    added = [module for name, module in modules.items() if name.partition(".")[0] == "torchft"]
    assert len(added) > 1
    assert all(Path(inspect.getabsfile(module)).is_file() for module in added)
