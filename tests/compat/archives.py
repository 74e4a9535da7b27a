"""Pack and unpack what was recorded of each release. `released/COMMIT.zip` holds those files unchanged.

To pack the folder into which a release was recorded, and whose name is the release's commit, run:

    python -m tests.compat.archives build/COMMIT

`python -m zipfile --extract` unpacks an archive, so that you can look at its files or add to them.
"""

import sys
import tempfile
import zipfile
from functools import cache
from pathlib import Path, PurePosixPath

FOLDER = Path(__file__).parent / "released"
RELEASES = sorted(path.stem for path in FOLDER.glob("*.zip"))


def pack(folder, archive):
    """Write a folder's files into an archive that depends only on their names and their contents."""
    with zipfile.ZipFile(archive, "w") as packed:
        for path in sorted(folder.rglob("*")):
            if path.is_file():
                entry = zipfile.ZipInfo(path.relative_to(folder).as_posix())
                entry.external_attr = 0o644 << 16
                packed.writestr(entry, path.read_bytes(), zipfile.ZIP_DEFLATED, compresslevel=9)


@cache
def _files():
    found = []
    for release in RELEASES:
        with zipfile.ZipFile(FOLDER / f"{release}.zip") as packed:
            found += [PurePosixPath(release, name) for name in packed.namelist()]
    return found


def folders_with(pattern):
    """Return the folders, such as `0c7ce78b/plain`, of the archives' files that match `pattern`."""
    return sorted(path.parent for path in _files() if path.match(f"{path.parts[0]}/{pattern}"))


@cache
def _extract(release):
    """Return a temporary directory with a release's folder. Python removes it when the process exits."""
    scratch = tempfile.TemporaryDirectory(prefix="ftkit-released-")
    with zipfile.ZipFile(FOLDER / f"{release}.zip") as packed:
        packed.extractall(Path(scratch.name, release))
    return scratch


def unpacked(path):
    """Return where this process has unpacked a path such as `0c7ce78b/journal`. Do not write there."""
    return Path(_extract(PurePosixPath(path).parts[0]).name, path)


if __name__ == "__main__":
    recorded = Path(sys.argv[1]).resolve()
    pack(recorded, FOLDER / f"{recorded.name}.zip")
