"""An optimizer that draws random numbers keeps the replicas equal, and disturbs no other random numbers."""

from pathlib import Path

import pytest

from tests.runtime import drawing_trainer
from tests.runtime.drawing_trainer import WAYS, train


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_updates_draw_alike_however_the_optimizer_is_stepped(cluster, etcd_url, monkeypatch):
    """With equal seeds, the result is that of plain torch. The noise begins only in the third update."""
    c = cluster(etcd_url, min_replicas=2, lease_ttl=30, digest_every=1)
    c.trainer = Path(drawing_trainer.__file__)
    groups = [c.start(f"trainer-{number}") for number in range(2)]
    first, second = c.wait_end(groups, timeout=300)
    assert first["equal seeds"] == second["equal seeds"] == train("step", 0)
    monkeypatch.setattr(drawing_trainer, "noise", lambda _: 0.0)
    monkeypatch.setattr(drawing_trainer, "add_noise", lambda *_: None)
    for way in WAYS:
        quiet = [train(way, seed) for seed in range(2)]
        assert first[way]["weights"] == second[way]["weights"] != quiet[0]["weights"], way
        assert [first[way]["drawn"], second[way]["drawn"]] == [one["drawn"] for one in quiet], way
