"""Each stored part has a version. An earlier one is converted, and a later one is refused by name."""

import pytest

import ftkit
from ftkit import migrations
from ftkit.errors import CheckpointTooNew
from ftkit.migrations import VERSION, Format
from tests.support.edited_script import Script

THIRD = Format(
    "the example",
    (lambda state, unit: state | {"size": 2}, lambda state, unit: state | {"size": state["size"] * unit}),
)


@pytest.mark.parametrize(
    ("stored", "size"), [({}, 20), ({VERSION: 1, "size": 3}, 30), (THIRD.stamp({"size": 4}), 4)]
)
def test_a_part_passes_only_the_upgrades_that_came_after_it(stored, size):
    before = dict(stored)
    assert THIRD.read(stored, 10) == {"size": size}
    assert stored == before


def as_in_a_later_release(patch, name):
    """Give one format another version, as a release does that changes the part."""
    now = getattr(migrations, name)
    patch.setattr(migrations, name, now._replace(upgrades=(*now.upgrades, dict)))


def files_of(folder):
    return {path: path.read_bytes() for path in folder.glob("step-*/*")}


@pytest.mark.parametrize("name", ["STEP", "STRUCTURE"])
def test_a_checkpoint_with_a_later_part_is_refused_and_kept(name, tmp_path, monkeypatch):
    """It is not damaged, so the job must neither fall back to an older checkpoint nor start anew."""
    Script().train(tmp_path, 1)
    with monkeypatch.context() as patch:
        as_in_a_later_release(patch, name)
        Script().train(tmp_path, 2, accept_changes=True)
    stored = files_of(tmp_path)
    with pytest.raises(CheckpointTooNew, match=f"{getattr(migrations, name).name} is stored in .*upgrade"):
        Script().train(tmp_path, 3, accept_changes=True)
    assert files_of(tmp_path) == stored


def test_the_manager_refuses_a_later_state_from_the_script():
    with ftkit.Manager(alone=True) as manager:
        with pytest.raises(CheckpointTooNew, match="the manager's state is stored in format version 1"):
            manager.load_state_dict({"step": 5, VERSION: 1})
        assert manager.current_step() == 0
