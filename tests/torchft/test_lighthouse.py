"""`ftkit lighthouse` takes the place of `torchft_lighthouse`, and torchrun starts each group."""

import argparse
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from ftkit.cli.main import main
from ftkit.config.torchft import follow_lighthouse
from ftkit.errors import ConfigError, EtcdUnavailable
from ftkit.etcd.ports import free_ports
from ftkit.torchft import switch

SCRIPT = """
import os, torch, torchft

net = torch.nn.Linear(2, 1)
name = f"train_{os.environ['REPLICA_GROUP_ID']}"
manager = torchft.Manager(torchft.ProcessGroupGloo(), net.load_state_dict, net.state_dict, 1, replica_id=name)
model = torchft.DistributedDataParallel(manager, net)
optimizer = torchft.Optimizer(manager, torch.optim.SGD(net.parameters(), lr=0.1))
while manager.current_step() < 3:
    optimizer.zero_grad()
    model(torch.randn(2)).sum().backward()
    optimizer.step()
print(manager.num_participants(), manager.settings.lease_ttl, net.weight.tolist())
"""


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_one_torchrun_per_group_trains_with_the_lighthouses_options(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    flags = ["--bind=127.0.0.1:0", "--min_replicas=2", "--quorum_tick_ms=100", "--heartbeat_timeout_ms=9000"]
    command = [sys.executable, "-m", "ftkit", "lighthouse", *flags]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as lighthouse:
        try:
            line = f"{lighthouse.stdout.readline()}echo $TORCHFT_LIGHTHOUSE $PYTHONPATH $FTKIT_TOKEN"
            values = subprocess.check_output(["/bin/sh", "-c", line], env={"PYTHONPATH": "own"}, text=True)
            names = "TORCHFT_LIGHTHOUSE", "PYTHONPATH", "FTKIT_TOKEN"
            exported = dict(zip(names, values.split(), strict=True))
            assert len(exported["FTKIT_TOKEN"]) == 64
            assert exported["PYTHONPATH"].endswith(":own")

            def train(group, port):
                torchrun = [
                    sys.executable,
                    "-m",
                    "torch.distributed.run",
                    f"--master_port={port}",
                    "train.py",
                ]
                variables = os.environ | exported | {"REPLICA_GROUP_ID": str(group)}
                return subprocess.check_output(torchrun, cwd=tmp_path, env=variables, text=True)

            with ThreadPoolExecutor(2) as pool:
                first, second = pool.map(train, range(2), free_ports(2))
        finally:
            lighthouse.terminate()
    assert lighthouse.returncode == 0
    assert first == second
    assert first.startswith("2 9")


@pytest.mark.slow
def test_a_grpc_server_that_is_no_etcd_is_named_as_a_lighthouse():
    """gRPC reports this status and text when torchft's lighthouse gets an unknown request."""

    class Unknown(grpc.GenericRpcHandler):
        def service(self, details):
            return grpc.unary_unary_rpc_method_handler(
                lambda _, context: context.abort(
                    grpc.StatusCode.UNIMPLEMENTED, "Received http2 header with status: 404"
                )
            )

    with ThreadPoolExecutor(1) as pool:
        server = grpc.server(pool, [Unknown()])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            with pytest.raises(EtcdUnavailable, match="probably torchft's lighthouse"):
                switch.Manager(lighthouse_addr=f"http://127.0.0.1:{port}", replica_id="a")
        finally:
            server.stop(None).wait()


def test_a_launcher_follows_the_variable_only_under_the_switch(monkeypatch):
    def followed(**given):
        follow_lighthouse(args := argparse.Namespace(**{"etcd": None, "job": None} | given))
        return args.etcd, args.job

    monkeypatch.setenv("TORCHFT_LIGHTHOUSE", "http://127.0.0.1:1?job=mine&min_replicas=2")
    assert followed(torchft=True) == ("http://127.0.0.1:1", "mine")
    assert followed(torchft=False) == (None, None)
    with pytest.raises(ConfigError, match="different servers"):
        followed(torchft=True, etcd="http://127.0.0.1:2")


@pytest.mark.parametrize("flag", ["--bind=127.0.0.1", "--bind=127.0.0.1:70000", "--min_replicas=0"])
def test_a_wrong_flag_is_named(flag, capsys):
    assert main(["lighthouse", "--bind=127.0.0.1:0", "--min_replicas=1", flag]) != 0
    assert flag.partition("=")[0] in capsys.readouterr().err
