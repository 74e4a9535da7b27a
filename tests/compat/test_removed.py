"""What the last release's manual has named, and is gone, says what to use instead."""

import pytest

import ftkit
from ftkit.errors import ConfigError


@pytest.mark.parametrize(("name", "successor"), [("epoch", "quorum_id"), ("start_quorum", "start_step")])
def test_a_removed_attribute_of_the_manager_names_its_successor(name, successor):
    with ftkit.Manager(alone=True) as manager:
        assert hasattr(manager, successor)
        with pytest.raises(AttributeError, match=f"use Manager.{successor}"):
            getattr(manager, name)


def test_the_removed_synonym_names_the_setting():
    with pytest.raises(ConfigError, match=r"min_replica_size: .* did you mean min_replicas"):
        ftkit.Manager(alone=True, min_replica_size=1)
