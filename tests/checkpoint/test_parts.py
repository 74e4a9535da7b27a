"""The ranks of a host share the folder of their snapshots."""

import os
import shutil
from pathlib import Path

from ftkit.checkpoint.parts import HostParts
from ftkit.core.model import Version


def test_the_room_is_measured_while_another_rank_deletes_an_old_snapshot(tmp_path, monkeypatch):
    parts, version, scan = HostParts(str(tmp_path), "checkpoints", "a"), Version(1, 20), os.scandir
    parts.make_folder(version)
    old = parts.path(version, 0).parent

    def delete_and_scan(path):
        if not isinstance(path, int) and Path(path) == old:
            shutil.rmtree(old, ignore_errors=True)
        return scan(path)

    monkeypatch.setattr(os, "scandir", delete_and_scan)
    parts.require_room(1, 0)
    assert not old.exists()
