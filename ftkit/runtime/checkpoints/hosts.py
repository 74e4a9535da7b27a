"""Move the parts of snapshots between the hosts of one replica group, and find a snapshot to resume from.

etcd takes no part, because only the hosts know which files still exist.
"""

from __future__ import annotations

import logging
import shutil
import socket
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import cached_property
from typing import Any, TypeVar

import msgspec

from ftkit.checkpoint.finite import describe
from ftkit.checkpoint.lineage import Lineage
from ftkit.checkpoint.parts import HostParts
from ftkit.checkpoint.store import Checkpoint, CheckpointStore
from ftkit.config.paths import escape_path
from ftkit.core.model import BROKEN, Version
from ftkit.core.snapshots import Found, objections, own_turns, parts_by_rank
from ftkit.errors import CheckpointError
from ftkit.runtime.checkpoints.contents import Contents, version_of
from ftkit.runtime.quorum.quorums import Quorums
from transport import HTTPTransport, TransportError
from transport.joiner.download import download

logger = logging.getLogger(__name__)

T = TypeVar("T")

GROUP = "group"
"""The key under which a part's `info` holds the number of ranks and the hash of their sharding."""
STORED = "stored"
"""The key under which a part's `info` holds the version of the newest stored checkpoint that it follows."""
WRITERS = "writers"
"""The key under which a part's `info` lists the ranks that wrote it. Version 0.4.0 had one for each part."""
_TROUBLE = (CheckpointError, TransportError, OSError)


class Hosts:
    """One rank's access to the parts on its group's hosts."""

    def __init__(self, parts: HostParts, quorums: Quorums, contents: Contents) -> None:
        self._parts = parts
        self._quorums = quorums
        self._contents = contents
        self._settings = quorums.settings
        self._rank = self._settings.group_rank
        self._counted: set[Version] = set()
        """The snapshots that this start has loaded. A resume may load one twice."""

    def gather(self, value: T, kind: Any) -> list[T]:
        """All-gather a value of the type `kind` within the group."""
        votes = self._quorums.connections.group_votes
        if votes is None:
            return [value]
        found = votes.all_gather(msgspec.json.encode(value), timeout_s=self._settings.heal_timeout)
        return [msgspec.json.decode(one, type=kind) for one in found]

    @cached_property
    def names(self) -> list[str]:
        """A name for each rank's host. The first use is a collective."""
        name = f"{socket.gethostname()} {self._settings.advertise} {self._parts.root}"
        return self.gather(escape_path(name), str)

    @property
    def group(self) -> list[object]:
        """The value for `GROUP`."""
        return [self._settings.group_world_size, self._contents.shardings[self._settings.replica_id]]

    def _token(self) -> str:
        welcome = self._quorums.mailbox.welcome
        return "" if welcome is None else welcome.job_token

    def listen(self) -> HTTPTransport:
        """Return a new transport that can serve a part. Heals occupy the manager's own."""
        return HTTPTransport(
            token=self._token, hides_token=True, bind=self._settings.bind, advertise=self._settings.advertise
        )

    def download(self, address: str, version: Version, part: int) -> None:
        """Copy a part to this host, unless it is here."""
        self._parts.make_folder(version)
        if not (path := self._parts.path(version, part)).exists():
            # The other ranks wait longer.
            name = str(version.step)
            limit_s = self._settings.heal_timeout / 2
            download([address], path, token=self._token(), version=name, deadline_s=limit_s, hides_token=True)

    def find(self, stored: Checkpoint | None, least_step: int) -> tuple[CheckpointStore, Checkpoint] | None:
        """Return this rank's verified part of the newest usable snapshot. All ranks must call this together.

        `stored` is the checkpoint that the job would otherwise load. Snapshots before `least_step` are
        ignored. The part's manifest lists it for every rank, so that it loads like a stored checkpoint.
        """
        names = self.names
        listed = []
        with suppress(OSError):
            listed = [one for one in self._parts.listing() if one[0].step >= least_step]
        is_first = names.index(names[self._rank]) == self._rank
        found = self.gather([self._examine(*one, stored) for one in listed if is_first], list[Found])
        after = max(self.gather(BROKEN if stored is None else version_of(stored), Version))
        everywhere = [one for rank in found for one in rank]
        for version, objection in objections(everywhere, len(names), after).items():
            here = found[names.index(names[self._rank])]
            held = [one.part for one in here if one.version == version and not one.problem]
            parts = parts_by_rank(everywhere, version)
            if not (problem := objection or self._obtain(version, held, parts)):
                return self._open(version, parts)
            if self._rank == 0:
                logger.warning("the snapshot of step %d is not used: %s", version.step, problem)
        return None

    def _examine(self, version: Version, part: int, stored: Checkpoint | None) -> Found:
        starts = self._parts.starts(version, part) - (version in self._counted)
        try:
            saved = self._parts.open(version, part)[1]
            return Found(version, part, self._problem(saved, stored), starts, saved.info.get(WRITERS, [part]))
        except _TROUBLE as error:
            return Found(version, part, str(error), starts, [part])

    def _problem(self, part: Checkpoint, stored: Checkpoint | None) -> str:
        """Return why a part must not be loaded in place of the stored checkpoint (S3), or an empty string."""
        if stored is None or not Lineage.of(part).owns(stored):
            return "it does not continue a checkpoint in checkpoint_dir, so it is left over from another run"
        if version_of(stored) < tuple(part.info[STORED]):
            return "the checkpoint that it continues has been removed from checkpoint_dir, or is unusable"
        if part.info[GROUP] != self.group:
            return "it was written by another number of ranks, or with another sharding"
        return f"it has {describe(part.non_finite)}" if part.non_finite else ""

    def _is_first_reader(self, parts: Mapping[int, int]) -> bool:
        """Return whether this rank fetches and verifies its part for all ranks that load it on this host."""
        places = [(name, parts[rank]) for rank, name in enumerate(self.names)]
        return places.index(places[self._rank]) == self._rank

    def _obtain(self, version: Version, held: Sequence[int], parts: Mapping[int, int]) -> str:
        """Give each rank a verified copy of its part (S1). Return a rank's problem, or an empty string."""
        own = parts[self._rank]
        problem = ""
        if self._is_first_reader(parts):
            problem = self._verify(version, own) if own in held else "no other host could send the piece"
        problems = self.gather(problem, str)
        if not any(problems):
            return ""
        with ExitStack() as serving:
            offers = {}
            lacking = {(name, parts[rank]) for rank, name in enumerate(self.names) if problems[rank]}
            wanted = sorted(
                {p for _, p in lacking if p in held and (self.names[self._rank], p) not in lacking}
            )
            for part in own_turns(wanted, self.names, self._rank):
                with suppress(*_TROUBLE):
                    transport = serving.enter_context(self.listen())
                    transport.publish_folder(str(version.step), self._parts.path(version, part))
                    offers[part] = transport.address
            for offered in self.gather(offers, dict[int, str]):
                if problem and own in offered:
                    problem = self._verify(version, own, offered[own])
            return next(filter(None, self.gather(problem, str)), "")

    def _verify(self, version: Version, number: int, address: str = "") -> str:
        """Read this rank's part, after replacing it from `address`. Return its problem, if it has one.

        Loading verifies the data too, but would by then have overwritten the script's own state.
        """
        try:
            if address:
                shutil.rmtree(self._parts.path(version, number), ignore_errors=True)
                self.download(address, version, number)
            store, part = self._parts.open(version, number)
            store.reader(part).verify()
        except _TROUBLE as error:
            logger.warning("rank %d cannot use a copy of its piece of a snapshot: %s", self._rank, error)
            return str(error)
        return ""

    def _open(self, version: Version, parts: Mapping[int, int]) -> tuple[CheckpointStore, Checkpoint]:
        store, part = self._parts.open(version, parts[self._rank])
        if version not in self._counted and self._is_first_reader(parts):
            self._counted.add(version)
            with suppress(OSError):
                self._parts.note_start(version, parts[self._rank])
        assert part.manifest is not None, "the part was verified"
        ranks = part.manifest.ranks * self._contents.place(self._settings)[1]
        return store, replace(part, manifest=msgspec.structs.replace(part.manifest, ranks=ranks))
