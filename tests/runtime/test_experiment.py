"""A replica describes its experiment by the contents of its files, wherever they lie."""

import os
import sys

from ftkit.config import Settings
from ftkit.core.experiment import objection_to_joining
from ftkit.runtime.experiment import own_experiment


def describe(folder, name, monkeypatch, **files):
    (folder := folder / name).mkdir()
    for file, text in {"train.py": "pass", "run.yaml": "dropout: 0.1", **files}.items():
        (folder / file).write_text(text)
    os.mkfifo(folder / "input.json")  # Opening it would block.
    monkeypatch.chdir(folder)
    monkeypatch.setattr(sys, "argv", ["train.py", "--config=run.yaml", "input.json", "--out", "result.json"])
    return own_experiment(Settings.resolve({}, replica_id=name), [], 0)


def test_the_same_command_with_another_configuration_or_script_gets_a_warning(tmp_path, monkeypatch):
    first = describe(tmp_path, "first", monkeypatch)
    same = describe(tmp_path, "same", monkeypatch, **{"result.json": "{}"})
    assert objection_to_joining(same, [first], None) is None
    for name in ("run.yaml", "train.py"):
        other = describe(tmp_path, name.replace(".", "-"), monkeypatch, **{name: "# changed"})
        assert objection_to_joining(other, [first], None).why == f"its file {name} differs from that of first"
