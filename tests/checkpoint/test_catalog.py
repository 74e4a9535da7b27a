"""A process validates each manifest once, and still notices when the file changes."""

import json

import msgspec
import pytest

from ftkit.checkpoint import catalog
from ftkit.checkpoint.lineage import Lineage
from ftkit.checkpoint.manifest import CheckpointManifest, checksum, dump, parse
from ftkit.checkpoint.storage import Storage
from ftkit.checkpoint.store import CheckpointStore
from tests.checkpoint.helpers import save, shards, weights, write


def test_a_checkpoint_does_not_validate_the_earlier_manifests_again(tmp_path, monkeypatch):
    """Otherwise each checkpoint that is kept would make all later ones slower."""
    store, checked = CheckpointStore(tmp_path), []
    save(store, weights(0), 1)
    monkeypatch.setattr(catalog, "_valid", set())  # as in a new process
    monkeypatch.setattr(catalog, "check", lambda manifest: checked.append(manifest.step))
    for step in range(2, 6):
        save(store, weights(step), step)
        store.prune(3)
    assert checked == [1]
    assert [one.step for one in store.checkpoints()] == [5, 4, 3]


@pytest.mark.parametrize(("keep", "keep_every"), [(0, 0), (3, 1), (3, 2)])
def test_the_requests_of_a_checkpoint_do_not_grow_with_the_kept_ones(tmp_path, monkeypatch, keep, keep_every):
    """In a bucket, each request takes tens of milliseconds, and a job may keep thousands of checkpoints."""
    store, lineage, requests, counts = CheckpointStore(tmp_path), Lineage(7), [], {}
    retry = Storage._retry
    monkeypatch.setattr(Storage, "_retry", lambda *args, **more: requests.append(1) or retry(*args, **more))
    for step in range(1, 21):
        requests.clear()
        store.newest(lineage.owns)
        store.commit(*write(store, weights(step), step), lineage=lineage)
        store.prune(keep, keep_every=keep_every, lineage=lineage)
        store.discard(write(store, weights(0), step)[0])
        counts[step] = len(requests)
    assert counts[20] == counts[10]
    assert len(store.checkpoints()) == (11 if keep_every == 2 else 20)


@pytest.mark.parametrize("damaged", [10, 12])
def test_retention_deletes_nothing_in_favour_of_a_checkpoint_that_was_damaged_since_it_was_read(
    store, tmp_path, damaged
):
    """Step 11 must replace the damaged milestone, or be one of the two newest good checkpoints."""
    names = {}
    for step in (10, 11, 12):
        names[step] = save(store, weights(step), step).name
        store.prune(2, keep_every=10)
    shards(tmp_path / names[damaged])[0].unlink()
    save(store, weights(13), 13)
    store.prune(2, keep_every=10)
    assert {one.step for one in store.checkpoints() if one.is_good} == {10, 11, 12, 13} - {damaged}


def test_retention_keeps_the_shards_of_a_milestone_that_it_does_not_read_again(store):
    for step in range(1, 12):
        save(store, {"frozen": weights(step // 4), "adapter": weights(step)["bias"]}, step)
        store.prune(1, keep_every=3)
    assert [(one.step, one.problem) for one in store.checkpoints()] == [(11, ""), (9, ""), (6, ""), (3, "")]


def test_a_manifest_that_changes_after_its_validation_is_damaged(tmp_path):
    store = CheckpointStore(tmp_path)
    path = tmp_path / save(store, weights(0), 1).name / "manifest.json"
    assert store.newest(bool).is_good
    path.write_bytes(path.read_bytes().replace(b"embedding", b"embeddinG"))
    assert "does not match its checksum" in store.newest(bool).problem


def test_the_checksum_covers_the_compact_form_of_pythons_json(tmp_path):
    """Earlier releases verify that form, and it lets a manifest survive an editor's formatting."""
    manifest = save(CheckpointStore(tmp_path), {"größe": weights(0), "eps": 1e-8}, 1).manifest
    content = json.loads(dump(manifest))
    for raw in (dump(manifest), json.dumps(content, indent=2).encode()):
        assert parse(raw, CheckpointManifest, "path") == manifest
    assert content.pop("checksum") == checksum(json.dumps(content, separators=(",", ":")).encode())
    assert content == json.loads(msgspec.json.encode(manifest))
