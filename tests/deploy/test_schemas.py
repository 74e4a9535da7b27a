"""The recipes for SkyPilot and Kubeflow Trainer, which no test deploys."""

import shlex
import sys
from pathlib import Path

import pytest
import yaml

from ftkit.cli.main import build_parser
from ftkit.config import FIELDS, REPLICA_INDEX
from tests.deploy.offline import installed, offline

RECIPES = Path(__file__).parents[2] / "examples/deploy"


def documents(name):
    return list(yaml.safe_load_all((RECIPES / name).read_text()))


@pytest.mark.deploy
@pytest.mark.timeout(900)
def test_the_recipes_match_the_schemas_of_their_projects(tmp_path):
    """SkyPilot's dependencies contradict the pinned versions, so they are installed without the pins."""
    packages = ("skypilot==0.14.1", "kubeflow-trainer-api==2.3.0")
    with offline(tmp_path, installed("+".join(packages).replace("==", "-"), *packages)) as box:
        cases = Path(__file__).with_name("schema_cases.py")
        box.run(sys.executable, "-m", "pytest", "--noconftest", "-Wdefault", "--tb=short", cases)


def test_the_kubeflow_runtime_wraps_the_jobset():
    """The JobSet's Job runs in test_kubernetes.py, so the runtime must not drift away from it."""
    runtime, job = documents("kubeflow.yaml")
    text = (RECIPES / "jobset.yaml").read_text().replace("ame: trainer", "ame: node")
    expected = yaml.safe_load(text)["spec"]
    template = expected["replicatedJobs"][0]["template"]
    template["metadata"] = {"labels": {"trainer.kubeflow.org/trainjob-ancestor-step": "trainer"}}
    pods = template["spec"].pop("completions")
    assert template["spec"].pop("parallelism") == pods
    assert runtime["spec"] == {"mlPolicy": {"numNodes": pods}, "template": {"spec": expected}}
    assert job["spec"]["runtimeRef"] == runtime["metadata"]


def test_the_skypilot_tasks_differ_only_in_their_index():
    _, *tasks = documents("skypilot.yaml")
    for index, task in enumerate(tasks):
        assert (task.pop("name"), task["envs"].pop(REPLICA_INDEX)) == (f"trainer-{index}", str(index))
        task["run"] = [shlex.split(line, comments=True) for line in task["run"].splitlines()]
        assert task == tasks[0]
    assert task["envs"]["FTKIT_EXPECTED_REPLICAS"] == str(len(tasks))
    assert {*task["envs"], *task["secrets"]} <= {field.variables[0] for field in FIELDS}
    command = task["run"][-1]
    build_parser("run")[0].parse_args(command[1:])
