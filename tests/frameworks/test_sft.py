"""TRL's SFT with FSDP2, started by the Slurm recipe's command on two nodes, equals plain torchrun."""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from ftkit.checkpoint.store import CheckpointStore
from ftkit.cli.main import main
from tests.deploy.hosts import Hosts
from tests.deploy.recipes import RECIPES
from tests.runtime import warm

SCRIPT = str(Path(__file__).with_name("sft_script.py"))
LOADED = (*warm.FRAMEWORKS, "tests.parity.situations.with_hugging_face")
PRETRAINED = "HuggingFaceTB/SmolLM2-135M-Instruct"
PATIENCE_S = 600.0


class Nodes:
    """Two nodes, as forked processes on this host."""

    def __init__(self, folder, env, ranks=2):
        self._ranks = ranks
        self.folder, self.running, self._env, self._lives = folder, {}, env, [0, 0]

    def start(self, node, *arguments):
        """Run the recipe's `ftkit run` command, with the variables that Slurm gives to a task of an array."""
        (command,) = re.findall(r"^srun .* ftkit (run .*)", (RECIPES / "slurm.sbatch").read_text(), re.M)
        words = shlex.split(
            command.replace("$SLURM_GPUS_ON_NODE", str(self._ranks)).replace('"$@"', shlex.join(arguments))
        )
        slurm = {"JOB_ID": 8 + node, "ARRAY_JOB_ID": 7, "ARRAY_TASK_ID": node, "ARRAY_TASK_COUNT": 2}
        slurm["RESTART_COUNT"], self._lives[node] = self._lives[node], self._lives[node] + 1
        env = self._env | {f"SLURM_{name}": str(value) for name, value in slurm.items()}
        # With two replicas in every step, the batches are those of torchrun.
        env |= {"FTKIT_MIN_REPLICAS": "2", "FTKIT_LEASE_TTL": "30", "FTKIT_CHECKPOINT_EVERY": "4"}
        self.running[node] = self._spawn(
            node, words, env | {"FTKIT_CHECKPOINT_DIR": str(self.folder / "saved")}
        )

    def _spawn(self, node, words, env):
        return fork(self.folder, f"h{node + 1}", ["ftkit.cli.main", *words], env)

    def kill(self, node):
        process = self.running.pop(node)
        launcher = psutil.Process(process.pid)
        for one in (launcher, *launcher.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                if "ftkit.keeper" not in one.cmdline():  # it reports the death, so no lease must expire
                    one.kill()
        process.wait()

    def steps(self, node):
        path = self.folder / f"steps-{node}-{self._ranks - 1}"
        return [*map(int, path.read_text().split())] if path.exists() else []

    def wait(self, condition):
        deadline = time.monotonic() + PATIENCE_S
        while not condition():
            assert time.monotonic() < deadline, logs(self.folder)
            assert not any(process.poll() for process in self.running.values()), logs(self.folder)
            time.sleep(0.1)


class Namespaces(Nodes):
    """Two nodes with network namespaces of their own. A killed node vanishes without closing a connection."""

    def __init__(self, hosts):
        super().__init__(hosts.folder, {})
        self._hosts = hosts

    def _spawn(self, node, words, env):
        self._hosts.run("ip", "link", "set", f"h{node + 1}-1", "up")
        return self._hosts.start(f"h{node + 1}", *self._hosts.on(node + 1, "ftkit", *words), env=env)

    def kill(self, node):
        self._hosts.power_off(node + 1, self.running.pop(node))


def fork(folder, name, words, env):
    with (folder / f"{name}.log").open("ab") as log, warm.forking(LOADED):
        env = os.environ | {"OMP_NUM_THREADS": "1"} | env
        return subprocess.Popen([sys.executable, "-m", *words], cwd=folder, env=env, stdout=log, stderr=log)


def logs(folder):
    return "".join(f"\n--- {log}\n{log.read_text(errors='replace')[-4000:]}" for log in folder.glob("*.log"))


def train_through_faults(nodes, *arguments):
    """Kill one node after step 2 and restart it. Kill both after step 5, and restart them."""
    folder, words = nodes.folder, (SCRIPT, "ours", *arguments)
    try:
        for step in (2, 5):
            (folder / f"hold-{step}").touch()
        nodes.start(0, *words), nodes.start(1, *words)
        nodes.wait(lambda: nodes.steps(0) == nodes.steps(1) == [1, 2])
        nodes.kill(1)
        (folder / "hold-2").unlink()
        nodes.start(1, *words)
        nodes.wait(lambda: nodes.steps(0) == nodes.steps(1) == [1, 2, 3, 4, 5])
        nodes.wait(lambda: any(one.step == 4 for one in CheckpointStore(str(folder / "saved")).checkpoints()))
        nodes.kill(0), nodes.kill(1)
        (folder / "hold-5").unlink()
        nodes.start(0, *words), nodes.start(1, *words)
        nodes.wait(lambda: all(process.poll() == 0 for process in nodes.running.values()))
        assert nodes.steps(0) == nodes.steps(1) == [1, 2, 3, 4, 5, 5, 6]
    finally:
        for node in [node for node, process in nodes.running.items() if process.poll() is None]:
            nodes.kill(node)


def compare_with_torchrun(folder, *arguments, ranks=4):
    import torch
    from transformers import AutoModelForCausalLM

    command = ["torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"]
    command += ["--no-python", sys.executable]  # torchrun would add an option that the fork server lacks
    with fork(folder, "plain", [*command, SCRIPT, "plain", *arguments, "plain"], {}) as plain:
        assert plain.wait() == 0, logs(folder)

    def weights(name):
        if "lora" in arguments:
            from peft import load_peft_weights

            found = load_peft_weights(str(folder / name))
        else:
            found = AutoModelForCausalLM.from_pretrained(folder / name).state_dict()
        return torch.cat([found[key].flatten() for key in sorted(found)])

    expected = weights("plain/final")
    error, update = ((weights(name) - expected).norm().item() for name in ("ours/final", "plain/initial"))
    print(f"the weights differ by {error:.2g}, and training has changed them by {update:.2g}")
    assert error < 0.002 * update
    ours, theirs = (json.loads((folder / name / "state.json").read_text()) for name in ("ours", "plain"))
    for key in ("loss", "grad_norm", "num_tokens", "eval_loss"):
        found, logged = ([row[key] for row in one["log_history"] if key in row] for one in (ours, theirs))
        if key == "loss":  # the killed node has not reported its loss of step 2
            del found[1], logged[1]
        assert logged, key
        assert found == pytest.approx(logged, rel=1e-3), key


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize("words", [(), ("lora",)], ids=["whole", "lora"])
@pytest.mark.extended
def test_a_tiny_model_survives_the_loss_of_one_node_and_of_both(etcd_url, job, tmp_path, words):
    train_through_faults(Nodes(tmp_path, {"FTKIT_ETCD": etcd_url, "FTKIT_JOB": job}), "tiny", *words)
    compare_with_torchrun(tmp_path, "tiny", *words)


@pytest.mark.deploy
@pytest.mark.timeout(1800)
@pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root")
def test_a_pretrained_model_survives_the_loss_of_one_node_and_of_both(tmp_path):
    """The nodes cannot reach the Hub, so the test downloads the model first.

    The four ranks need about 16 GB of memory, so the test must not run beside others.
    """
    from huggingface_hub import snapshot_download

    model = snapshot_download(PRETRAINED, allow_patterns=["*.json", "model.safetensors", "merges.txt"])
    with Hosts(tmp_path) as hosts:
        hosts.start_etcd()
        train_through_faults(Namespaces(hosts), model)
    compare_with_torchrun(tmp_path, model)


@pytest.mark.extended
@pytest.mark.timeout(900)
@pytest.mark.filterwarnings("ignore")  # The libraries warn at import.
def test_qlora_survives_both_losses_and_exports_the_adapter_of_torchrun(etcd_url, job, tmp_path):
    import torch
    from huggingface_hub import snapshot_download
    from peft import PeftModel, get_peft_model_state_dict, load_peft_weights
    from transformers import AutoModelForCausalLM

    model = snapshot_download(
        "distilbert/distilgpt2", allow_patterns=["*.json", "model.safetensors", "*.txt"]
    )
    nodes = Nodes(tmp_path, {"FTKIT_ETCD": etcd_url, "FTKIT_JOB": job}, ranks=1)
    train_through_faults(nodes, model, "lora", "4-bit")
    compare_with_torchrun(tmp_path, model, "lora", "4-bit", ranks=2)
    assert (
        main(["checkpoint", "export", str(tmp_path / "saved"), str(tmp_path / "adapter"), "--adapter"]) == 0
    )
    loaded = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(model), tmp_path / "adapter")
    expected = load_peft_weights(str(tmp_path / "plain/final"))
    torch.testing.assert_close(get_peft_model_state_dict(loaded), expected, check_dtype=False)
