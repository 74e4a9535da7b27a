"""What the last release's manual has named, and is gone, says what to use instead."""

import re

import pytest

import ftkit
from ftkit.cli.main import main
from ftkit.config import Settings
from ftkit.errors import ConfigError


@pytest.mark.parametrize(("name", "successor"), [("epoch", "quorum_id"), ("start_quorum", "start_step")])
def test_a_removed_attribute_of_the_manager_names_its_successor(name, successor):
    with ftkit.Manager(alone=True) as manager:
        assert hasattr(manager, successor)
        with pytest.raises(AttributeError, match=f"use Manager.{successor}"):
            getattr(manager, name)


UPGRADE = "was removed in ftkit 0.10, because .* Remove it, and set planned_batch=False"


def test_planned_epochs_names_its_upgrade_step_as_an_argument_and_as_a_variable():
    with pytest.raises(ConfigError, match=f"planned_epochs {UPGRADE}"):
        ftkit.Manager(alone=True, planned_epochs=True)
    with pytest.raises(ConfigError, match=f"FTKIT_PLANNED_EPOCHS {UPGRADE}"):
        Settings.resolve({"FTKIT_PLANNED_EPOCHS": "1"})
    Settings.resolve({"FTKIT_PLANNED_EPOCHS": ""})  # The last release's Compose file passes it so.


@pytest.mark.parametrize("command", ["launch --groups 2", "run", "check-port"])
@pytest.mark.parametrize("flag", ["--planned-epochs", "--no-planned-epochs"])
def test_planned_epochs_names_its_upgrade_step_as_a_flag(command, flag, capsys):
    with pytest.raises(SystemExit, match="2"):
        main([*command.split(), flag, "--", "python", "train.py"])
    assert re.search(f"{flag} {UPGRADE}", capsys.readouterr().err)


def test_the_removed_synonym_names_the_setting():
    with pytest.raises(ConfigError, match=r"min_replica_size: .* did you mean min_replicas"):
        ftkit.Manager(alone=True, min_replica_size=1)
