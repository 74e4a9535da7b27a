"""Copy one checkpoint to another directory, so that its folder holds everything that it needs."""

from __future__ import annotations

from msgspec.structs import replace

from ftkit.checkpoint.manifest import COMMITTED, COMMITTING, MANIFEST, CheckpointManifest, dump
from ftkit.checkpoint.reader import Reader
from ftkit.checkpoint.storage import Storage
from ftkit.errors import CheckpointDamaged


def copy_checkpoint(source: Storage, name: str, manifest: CheckpointManifest, target: Storage) -> None:
    """Copy the checkpoint `name` with all its shards into the folder `name` of `target`.

    One shard is in memory at a time. The copy is verified before its manifest is written.

    Raises:
        CheckpointDamaged: a shard is missing or corrupt. The copied shards are deleted again.
    """
    # Shards from different folders may have the same name, so they are numbered anew.
    paths = {
        path: f"{name}/{path.partition('/')[2].rpartition('-')[0]}-{number}.safetensors"
        for number, path in enumerate(sorted(manifest.shards))
    }
    copied = replace(
        manifest,
        shards={paths[path]: shard for path, shard in manifest.shards.items()},
        ranks=[
            replace(state, chunks=[replace(chunk, shard=paths[chunk.shard]) for chunk in state.chunks])
            for state in manifest.ranks
        ],
    )
    try:
        for old, new in paths.items():
            target.write(new, [source.read(old)])
        Reader(target, copied).verify()
    except (FileNotFoundError, CheckpointDamaged) as error:
        for path in paths.values():
            target.delete(path)
        target.delete_if_empty(name)
        raise CheckpointDamaged(f"the checkpoint {name} was not copied: {error}") from error
    target.write(f"{name}/{COMMITTING}", [])
    target.write(f"{name}/{MANIFEST}", [dump(copied)])
    target.write(f"{name}/{COMMITTED}", [])
    target.delete(f"{name}/{COMMITTING}")
