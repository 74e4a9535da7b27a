"""The probes of a waiting quorum cover each pair of hosts, at a bounded rate."""

import itertools
from types import SimpleNamespace as Fake

import pytest

from ftkit.runtime.step import partitions
from ftkit.runtime.step.partitions import NUM_PROBED, REPEAT_S, Partitions


def probed_by(own, names, seconds, monkeypatch):
    """Return the times and the addresses of one member's probes, in a wait in which all hosts answer."""
    found, clock = [], Fake(monotonic=lambda: now)
    monkeypatch.setattr(partitions, "time", clock)
    monkeypatch.setattr(partitions, "start_daemon", lambda _, run, *arguments: run(*arguments))
    monkeypatch.setattr(partitions, "falls_silent", lambda address, _: bool(found.append((now, address))))
    quorum = Fake(id=1, members=[Fake(replica_id=name) for name in names])
    quorums = Fake(
        settings=Fake(replica_id=own, lease_ttl=5),
        offers={1: Fake(quorum=quorum, records={name: Fake(rendezvous=name) for name in names})},
        waits=Fake(read=lambda: Fake(since=0.0)),
        mailbox=Fake(silence_s=lambda: 0.0, suspects=lambda _: ((), None)),
        unreached=(),
        doubt_network=lambda _: None,
    )
    probes = Partitions(Fake(quorums=quorums, rank=Fake(quorum=quorum, error=None)))
    for now in range(1, seconds + 1):  # noqa: B007  # The clock reads it.
        assert probes.look() is None
    return found


@pytest.mark.parametrize(("size", "seconds"), [(3, 1), (17, 1), (18, 3), (64, 7)])
def test_each_link_is_probed_soon_whatever_the_size_of_the_job(size, seconds, monkeypatch):
    names, links = [f"host{number}:1" for number in range(size)], set()
    for own in names:
        found = probed_by(own, names, seconds, monkeypatch)
        links |= {frozenset((own, address)) for _, address in found}
        assert all(b[0] - a[0] >= REPEAT_S for a, b in zip(found, found[NUM_PROBED:], strict=False))
    assert links == set(map(frozenset, itertools.combinations(names, 2)))
