"""Deprecated names do their old work and issue a warning."""

import importlib
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist

import ftkit
from ftkit.compat.modules import MOVED
from ftkit.config import Settings
from ftkit.groups.store import RendezvousStore
from ftkit.lab.faults.orders import PHASES, Orders
from transport import DistributedTransport, HTTPTransport, encode


def import_old(name):
    sys.modules.pop(name, None)
    with pytest.deprecated_call() as warned:
        module = importlib.import_module(name)
    assert (warned[-1].filename, MOVED[name] in str(warned[-1].message)) == (importlib.__file__, True)
    return module


@pytest.mark.parametrize("old", MOVED)
def test_a_moved_module_is_importable_under_its_old_path(old):
    current = vars(importlib.import_module(MOVED[old]))
    defined = {name for name, value in current.items() if callable(value) and name[0] != "_"}
    assert defined
    assert defined <= set(vars(import_old(old)))


@pytest.mark.slow
def test_the_old_paths_serve_as_pytest_plugin_and_as_script(tmp_path):
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["ftkit.chaos.fixtures"]\n')
    (tmp_path / "test_mine.py").write_text("def test(chaos_etcd, chaos_job):\n    assert chaos_etcd.url\n")
    (tmp_path / "train.py").write_text("print('trained')\n")
    runs = {"1 passed": ["pytest"], "trained": ["ftkit.chaos.inside", "--orders", ".", "train.py"]}
    for expected, words in runs.items():
        ran = subprocess.run([sys.executable, "-m", *words], cwd=tmp_path, capture_output=True, text=True)
        assert expected in ran.stdout, ran.stdout + ran.stderr


def test_an_order_in_the_old_form_reaches_the_injector(tmp_path):
    old = import_old("ftkit.chaos.orders")
    order = old.Order(number=1, act="kill", phase="forward", after_s=0.002)
    old.Orders(tmp_path).give("a", order)
    assert old.Orders(tmp_path).read("a") == order
    assert Orders(tmp_path).take("a", "forward").chance * PHASES["forward"] == pytest.approx(0.002)


def test_the_old_proxy_takes_its_target_by_keyword(etcd_url):
    with import_old("ftkit.chaos.proxy").Proxy(target=etcd_url) as proxy:
        assert proxy.url == f"http://{proxy.address}" != etcd_url


def test_the_old_etcd_server_takes_a_time_limit(tmp_path):
    server = import_old("ftkit.keeper.embedded").EtcdServer(data_dir=tmp_path / "etcd")
    server.start(timeout_s=60)
    with server:
        assert server.process.poll() is None


def test_the_former_methods_of_the_manager_still_work():
    with ftkit.Manager(alone=True, replica_id="a", handle_sigterm=False) as manager:
        optimizer = ftkit.Optimizer(manager, torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=0.5))
        assert (manager.replica_id, optimizer.committed, optimizer.defaults["lr"]) == ("a", False, 0.5)
        calls = []
        with pytest.deprecated_call() as warned:
            manager.on_epoch(lambda: calls.append(manager.epoch))
            manager.register_update(lambda: True)
            manager.drop_gradients()
            assert manager.highest(7) == 7
        assert [warning.filename for warning in warned] == [__file__] * 4
        with pytest.deprecated_call():
            assert ftkit.Manager.step_members(manager) == ("a",)
        assert calls == [manager.quorum_id]


def test_the_former_attributes_of_the_settings_still_work():
    settings = Settings.resolve({}, etcd="http://127.0.0.1:2379", job="mine")
    with pytest.deprecated_call():
        found = settings.secure, settings.etcd_hosts, settings.variables()["FTKIT_JOB"]
    assert found == (False, ("127.0.0.1:2379",), "mine")


@pytest.fixture
def groups():
    with RendezvousStore() as store, ftkit.ProcessGroupGloo() as a, ftkit.ProcessGroupGloo() as b:
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda r: (a, b)[r].configure(store.address, "old", r, 2, timeout_s=60), (0, 1)))
        yield a, b


@pytest.mark.skipif(torch.__version__ < "2.9", reason="gloo in torch 2.8 has no alltoall")
def test_a_process_group_offers_alltoall(groups):
    received = [[torch.zeros(1), torch.zeros(1)] for _ in groups]
    with pytest.deprecated_call():
        works = [
            g.alltoall(received[g.rank], list(torch.tensor([[0.0], [1.0]]) + 10 * g.rank)) for g in groups
        ]
    assert all(work.wait() for work in works)
    assert [torch.cat(row).tolist() for row in received] == [[0, 10], [1, 11]]


def test_a_process_group_offers_the_torch_group(groups):
    with pytest.deprecated_call():
        raw = [group.raw for group in groups]
    values = [torch.ones(1), torch.ones(1)]
    for work in [
        dist.all_reduce(x, group=group, async_op=True) for x, group in zip(values, raw, strict=True)
    ]:
        work.wait()
    assert torch.cat(values).tolist() == [2, 2]
    groups[0].abort()
    with pytest.deprecated_call():
        assert groups[0].raw is None


def test_a_distributed_transport_wraps_an_http_transport(groups, caplog):
    inner = [HTTPTransport(token="secret", same_host=False) for _ in groups]
    with pytest.deprecated_call():
        source, joiner = (DistributedTransport(http, timeout_s=30) for http in inner)
    with source, joiner:
        for transport, group in zip((source, joiner), groups, strict=True):
            with pytest.deprecated_call():
                transport.configure(group.raw, "both", abort=group.abort)
        assert source.address == inner[0].address
        source.publish("v", {"w": torch.arange(4.0)})
        assert joiner.fetch([source.address], "v", None, deadline_s=60)["w"].tolist() == [0, 1, 2, 3]
        with pytest.deprecated_call():
            inner[1].warm_up()
        with pytest.deprecated_call():
            assert inner[1].fetch_with(None, [source.address], "v", None, deadline_s=60)["w"].sum() == 6
        assert not caplog.messages, "the process group has carried the state"


def test_an_encoded_state_has_its_former_attributes():
    one, other = (encode({"w": torch.ones(1)}, version=version) for version in "ab")
    with pytest.deprecated_call():
        assert one.file_etag != other.file_etag
    with pytest.deprecated_call():
        assert b"".join(one.views(0, 4, object())) == torch.ones(1).numpy().tobytes()
