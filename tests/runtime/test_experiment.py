"""A replica describes its experiment by its arguments, its variables and the contents of its files."""

import os
import sys

import msgspec
import pytest

from ftkit.config import Settings
from ftkit.core.experiment import Relation, compare
from ftkit.errors import QuorumTimeout
from ftkit.runtime.experiment import own_experiment
from ftkit.runtime.state.trainings import Training

WORDS = "--config=run.yaml input.json --out result.json lr=1 --api-key hunter2 -phunter2"
SCRIPT = "print(os.environ['DROPOUT'], os.getenv('LOCAL_RANK'), os.getenv('HF_TOKEN'))"


@pytest.fixture
def describe(tmp_path_factory, monkeypatch):
    def of(name, words=WORDS, files=None, **variables):
        folder = tmp_path_factory.mktemp(name)
        for file, text in {"train.py": SCRIPT, "run.yaml": "size: ${oc.env:SIZE,3}", **(files or {})}.items():
            (folder / file).write_text(text)
        os.mkfifo(folder / "input.json")  # Opening it would block.
        settings = Settings.resolve({}, replica_id=name)
        with monkeypatch.context() as patch:
            patch.chdir(folder)
            patch.setattr(sys, "argv", ["train.py", *words.split()])
            for variable, value in variables.items():
                patch.setenv(variable, value)
            return own_experiment(settings, [], Training(settings))

    return of


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"files": {"run.yaml": "# changed"}}, "the file run.yaml"),
        ({"files": {"train.py": "# changed"}}, "the file train.py"),
        ({"words": WORDS.replace("lr=1", "lr=2")}, "the argument lr"),
        ({"words": WORDS.replace("result.json", "other.json")}, "the argument --out"),
        ({"words": f"{WORDS} --amp"}, "the argument --amp"),
        ({"words": f"books {WORDS}"}, "the arguments without a flag"),
        ({"DROPOUT": "0.5"}, "the variable DROPOUT"),
        ({"SIZE": "4"}, "the variable SIZE"),
    ],
)
def test_a_doubt_names_what_differs(describe, changes, named):
    verdict = compare(describe("other", **changes), describe("first"))
    assert verdict[:2] == (Relation.UNKNOWN, f"it differs from first in {named}")


def test_outputs_places_spellings_and_secrets_are_no_differences(describe):
    words = WORDS.replace("=run", " run").replace("key hunter2", "key rotated")
    same = describe("same", words, {"result.json": "{}"}, LOCAL_RANK="3", HF_TOKEN="x", UNREAD="1")
    assert compare(same, first := describe("first")).relation is Relation.SAME
    assert b"hunter" not in msgspec.json.encode(first)


@pytest.mark.parametrize(
    ("error", "folder"),
    [
        (LookupError("pruned"), "training-2"),
        (RuntimeError("CUDA error: an uncorrectable ECC error"), ""),
        (QuorumTimeout("no peers"), ""),
        (KeyboardInterrupt(), ""),
    ],
)
def test_only_the_script_s_own_exception_ends_a_training(job, error, folder):
    settings = Settings.resolve({}, job=job)
    Training(settings).end_with(error)
    following = Training(settings)
    assert following.folder == folder
    following.retry_previous()
    assert Training(settings).index == 0
