"""Wrap the undocumented part of s3fs that lists one folder (H7)."""

from typing import Any

from fsspec.asyn import sync


def list_folder(fs: Any, path: str) -> list[dict[str, Any]]:
    """List a folder. If the public `ls` finds nothing, it lists the parent, which may hold a dataset."""
    return list(sync(fs.loop, fs._lsdir, path))
