"""The checkpoints of real jobs are exported as plain models, and local training is resharded."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from ftkit.cli.main import main
from tests.support.checkpoint_job import Job, resumed_at

pytestmark = pytest.mark.slow


@pytest.fixture
def run(cluster, etcd_url):
    return Job(cluster(etcd_url), etcd_url)


def exported(run):
    path = run.cluster.folder / "model.safetensors"
    assert main(["checkpoint", "export", str(run.directory), str(path)]) == 0
    return load_file(path)


@pytest.mark.parametrize(
    "kind", ["plain", *(pytest.param(k, marks=pytest.mark.extended) for k in ("diloco", "hsdp"))]
)
def test_the_plain_model_loads_the_export_of_the_final_checkpoint(run, kind):
    expected = run.cluster.wait_end(groups := run.start(2, "--kind", kind, "--epochs", 1))[0]
    run.wait_exit(groups)
    model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 8)).double()
    model.load_state_dict(exported(run))
    assert torch.cat([p.flatten()[:16] for p in model.parameters()]).tolist() == expected["weights"]


def train_sharded(run, ranks, *args, **settings):
    """Run sharded local training to its end, and return the weights and the steps that it resumed at."""
    run.cluster.trainer = Path(__file__).parents[1] / "sharded_local_trainer.py"
    groups = run.start(1, *args, ranks=ranks, **settings)
    weights = run.cluster.wait_end(groups)[0]["weights"]
    assert run.wait_exit(groups) == [0] * ranks
    run.empty_etcd()
    return {key: torch.tensor(value) for key, value in weights.items()}, resumed_at(groups)


@pytest.mark.parametrize("outer", ["default", pytest.param("given", marks=pytest.mark.extended)])
@pytest.mark.usefixtures("changed_command")
def test_sharded_local_training_resumes_with_another_number_of_ranks(run, outer):
    expected, _ = train_sharded(run, 1, "--outer", outer, "--steps", 12, checkpoint_dir="")
    train_sharded(run, 2, "--outer", outer, "--steps", 6)
    found, resumed = train_sharded(run, 3, "--outer", outer, "--steps", 12)
    assert resumed == {3}
    torch.testing.assert_close(found, expected)
    torch.testing.assert_close(exported(run), found, rtol=0, atol=0)


@pytest.mark.extended
def test_the_export_of_a_list_of_fragments_has_the_keys_of_the_whole_model(run):
    found, _ = train_sharded(run, 2, "--fragments", "--steps", 4)
    weights = exported(run)
    assert weights.keys() == found.keys()
    for key in ("0.weight", "2.weight"):  # The middle layer has taken a local step since its last round.
        assert torch.equal(weights[key], found[key])
