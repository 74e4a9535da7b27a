"""A process validates each manifest once, and still notices when the file changes."""

import json

import msgspec

from ftkit.checkpoint import catalog
from ftkit.checkpoint.manifest import CheckpointManifest, checksum, dump, parse
from ftkit.checkpoint.store import CheckpointStore
from tests.checkpoint.helpers import save, weights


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


def test_a_manifest_that_changes_after_its_validation_is_damaged(tmp_path):
    store = CheckpointStore(tmp_path)
    path = tmp_path / save(store, weights(0), 1).name / "manifest.json"
    assert store.checkpoints(brief=True)[0].is_good
    path.write_bytes(path.read_bytes().replace(b"embedding", b"embeddinG"))
    assert "does not match its checksum" in store.checkpoints(brief=True)[0].problem


def test_the_checksum_covers_the_compact_form_of_pythons_json(tmp_path):
    """Earlier releases verify that form, and it lets a manifest survive an editor's formatting."""
    manifest = save(CheckpointStore(tmp_path), {"größe": weights(0), "eps": 1e-8}, 1).manifest
    content = json.loads(dump(manifest))
    for raw in (dump(manifest), json.dumps(content, indent=2).encode()):
        assert parse(raw, CheckpointManifest, "path") == manifest
    assert content.pop("checksum") == checksum(json.dumps(content, separators=(",", ":")).encode())
    assert content == json.loads(msgspec.json.encode(manifest))
