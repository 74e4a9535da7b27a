"""The warning about an unexplained exit states only what is known."""

import pytest

import ftkit


@pytest.mark.parametrize("is_told_to_leave", [False, True])
def test_only_the_scripts_own_exit_is_reported_as_a_call_of_sys_exit(tmp_path, caplog, is_told_to_leave):
    """A rank whose sibling was killed ends with `Left`, which looks the same to an exit handler."""
    with ftkit.Manager(alone=True, state={"counters": {}}, checkpoint_dir=tmp_path) as manager:
        manager.start_step()
        assert manager.should_commit()
        if is_told_to_leave:
            manager._engine.step.quorums.leave("SIGTERM")
        assert not manager._engine.exits_at_end()
    assert ("called sys.exit()" in caplog.text) != is_told_to_leave
    assert "from the start" not in caplog.text
