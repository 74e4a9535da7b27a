"""The recipes for SkyPilot and Kubeflow Trainer against those projects' schemas.

test_schemas.py runs these cases in its sandbox. Each schema must also refuse a recipe with a mistake.
"""

from pathlib import Path

import jsonschema
import pytest
import yaml
from kubeflow_trainer_api import models
from sky.utils import dag_utils, schemas

RECIPES = Path(__file__).parents[2] / "examples/deploy"


def check_task(task):
    resources = schemas.get_resources_schema()
    jsonschema.validate(task, schemas.get_task_schema())
    jsonschema.validate(task["resources"], resources)
    # Only SkyPilot's server refuses unknown keys here.
    _, recovery = resources["properties"]["job_recovery"]["anyOf"]
    jsonschema.validate(task["resources"]["job_recovery"], recovery | {"additionalProperties": False})


def test_the_job_group_matches_skypilots_schemas():
    header, *tasks = yaml.safe_load_all((RECIPES / "skypilot.yaml").read_text())
    assert header.keys() <= dag_utils._JOB_GROUP_HEADER_FIELDS
    assert dag_utils.is_job_group_yaml(str(RECIPES / "skypilot.yaml"))
    for task in tasks:
        check_task(task)


@pytest.mark.parametrize("field", ["secrets", "use_spot", "recover_on_exit_codes"])
def test_skypilots_schemas_refuse_a_misspelled_field(field):
    _, task, *_ = yaml.safe_load_all((RECIPES / "skypilot.yaml").read_text().replace(field, "misspelled"))
    with pytest.raises(jsonschema.ValidationError, match="misspelled"):
        check_task(task)


def fits_kubeflow(text):
    """The models raise an error for a wrong type, and drop an unknown field."""

    def contains(whole, part):
        if isinstance(part, dict):
            return all(key in whole and contains(whole[key], value) for key, value in part.items())
        return all(map(contains, whole, part)) if isinstance(part, list) else whole == part

    return all(
        contains(getattr(models, f"TrainerV1alpha1{one['kind']}").from_dict(one).to_dict(), one)
        for one in yaml.safe_load_all(text)
    )


def test_the_runtime_and_the_job_match_kubeflows_models():
    assert fits_kubeflow((RECIPES / "kubeflow.yaml").read_text())


@pytest.mark.parametrize("field", ["numNodes", "podFailurePolicy", "sizeLimit"])
def test_kubeflows_models_refuse_a_misspelled_field(field):
    assert not fits_kubeflow((RECIPES / "kubeflow.yaml").read_text().replace(field, "misspelled"))
