"""A job reads only its own prefix of a bucket, whose other objects may be a whole dataset.

The clients are stand-ins that list as s3fs and gcsfs do. `tests/deploy/test_s3.py` uses a real server.
"""

import posixpath

import pytest
from fsspec.asyn import AsyncFileSystem

from ftkit.checkpoint.storage import Storage
from ftkit.errors import StorageError

OBJECTS = ["data/model", "data/old/owner.json", *(f"data/image-{number}.jpg" for number in range(100))]


class Gcs(AsyncFileSystem):
    cachable = False
    num_listed = 0

    def objects(self, path, prefix=""):
        if path.partition("/")[0] != "data":
            raise FileNotFoundError(path)
        names = [name for name in OBJECTS if name.startswith(f"{path}/{prefix}")]
        self.num_listed += len(names)
        return [{"name": name, "type": "file", "size": 1} for name in names]

    async def _info(self, path):
        if path not in OBJECTS:
            raise FileNotFoundError(path)
        return {"name": path, "type": "file", "size": 1}

    async def _ls(self, path, detail=False, prefix=""):
        return self.objects(path, prefix) or ([await self._info(path)] if "/" in path else [])


class S3(Gcs):
    async def _lsdir(self, path):
        return self.objects(path)

    async def _ls(self, path, detail=False):
        if found := self.objects(path):
            return found
        self.objects(posixpath.dirname(path))
        return [await self._info(path)]


@pytest.fixture(params=["s3", "gs"])
def storage_at(request, monkeypatch):
    kind = {"s3": S3, "gs": Gcs}[request.param]
    monkeypatch.setattr("fsspec.get_filesystem_class", lambda protocol: kind)
    monkeypatch.setattr("fsspec.core.url_to_fs", lambda url, **options: (kind(), url.partition("://")[2]))
    return lambda path: Storage(f"{request.param}://{path}")


@pytest.mark.parametrize(
    ("path", "folder"), [("data/job", ""), ("data/runs/job", ""), ("data", "step-000000001-a")]
)
def test_a_folder_that_does_not_exist_yet_lists_no_other_object(storage_at, path, folder):
    storage = storage_at(path)
    assert (storage.list(folder), storage._fs.num_listed) == ({}, 0)


def test_neither_a_missing_bucket_nor_a_file_is_an_empty_directory(storage_at):
    assert storage_at("data/old").list() == {"owner.json": 1}
    for path in ("absent", "absent/job", "data/model"):
        with pytest.raises(StorageError, match="could not list"):
            storage_at(path).list()
