"""Keep a replica from contributing batches that it has taken from another order than the job's.

A *fingerprint* holds hashes of a few batches. After a heal or a resume, a replica compares its fingerprint
with the one in the job's state. In the first step of each epoch, the replicas exchange their fingerprints.
Both checks happen just before the vote, because a script may look at a batch before it calls `set_epoch`. No
other step communicates for this.

The fields of a batch are compared separately. For example, equal labels confirm the order even if an
augmentation makes the images differ. ftkit still warns if a whole group of fields differs, such as those from
one of two zipped streams. It also warns if the replicas have equal indices, but their datasets hold different
entries at those indices.

A replica with another order raises `JobMismatch` before its step is committed, and the others train on. It
only gets a warning if the difference may be harmless, as it may be if the batches hold only floating-point
numbers.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable

import msgspec

from ftkit.data.dealer import Dealer
from ftkit.data.discovery.fingerprints import ALIKE, DATASET, FLOATS, Fingerprint, agreement, differing_parts
from ftkit.errors import JobMismatch
from ftkit.manager import Manager, loader_interface
from ftkit.runtime.feature import Feature

logger = logging.getLogger(__name__)

_OTHER_ORDER = (
    "the replicas divide the loader %r among themselves, but their first batches differ. Unless it draws or "
    "augments samples at random, some are repeated and others lost; seed its shuffles. If the script "
    "chooses a part of the data by rank, that data is divided twice (docs/data.md)"
)
_DIFFERS = (
    "the loader {name!r} of {replica} yields other batches in epoch {epoch} than {source} has read, in "
    "{fields}. {effect}. Its files or its number of workers differ, or its order depends on state that ftkit "
    "cannot restore. Derive the order from a seed and `set_epoch`, and keep the generator of an "
    "augmentation in an attribute. To resume with a changed stream, pass it to ftkit.Lanes with "
    "`revision=1` (docs/data.md#checking-the-order)"
)
_PARTLY = (
    "the loader %r of %s has the order of %s in epoch %d, but other values in: %s. Unless that difference is "
    "random, some samples are repeated and others lost. Build the same data on all replicas, from a seed and "
    "the epoch. A part that the script chooses by rank is divided twice (docs/data.md#checking-the-order)"
)
_STOPS = "This replica stops, because it would repeat some samples and lose others"
_CONTINUES = "Unless the difference is random, some samples are now repeated and others lost"
_UNCHECKED = "could not check that the loader %r continues in the job's order, because %s"


class _Evidence(msgspec.Struct, frozen=True):
    epoch: int = -1
    fingerprint: Fingerprint = {}
    is_stable: dict[str, bool] = {}
    """For each field, whether it has been equal on all replicas in every comparison so far."""


def _of_batch(scores: dict[str, float]) -> dict[str, float]:
    """Return the scores that show the order. A script may change its dataset on purpose."""
    return {name: score for name, score in scores.items() if not name.startswith(DATASET)}


class OrderCheck(Feature):
    """Compares the order of one loader with the job's."""

    def __init__(self, manager: Manager, dealer: Dealer, on_start: Callable[[list[str]], None]) -> None:
        """In the job's first step, all replicas tell `on_start` the fields of batches that match in none."""
        self._on_start = on_start
        self._manager = manager
        self._runtime = loader_interface(manager)
        self._dealer = dealer
        self._is_stable: dict[str, bool] = {}
        self._received: _Evidence | None = None
        """The job's fingerprint, until this rank has compared it."""
        self._has_told = self._may_stop = False
        self._drawn: dict[int, Fingerprint | None] = {}
        """The fingerprint of each epoch that the running step draws from, or None for undivided data."""
        self._new_epoch: int | None = None
        self._reported: set[str] = set()
        """The parts of a batch that a warning has named."""
        self._runtime.add_feature(self)

    def save(self, epoch: int, fingerprint: Fingerprint | None) -> str:
        """Return the state. `fingerprint` is None unless this rank has opened the job's epoch."""
        own = _Evidence(epoch, fingerprint or {}, self._is_stable)
        is_unchecked = self._received is not None and self._received.epoch == epoch
        return msgspec.json.encode(self._received if is_unchecked else own).decode()

    def load(self, saved: str | None, *, has_begun: bool) -> None:
        """Take a result of `save`. Older releases have stored none."""
        evidence = msgspec.json.decode(saved or "{}", type=_Evidence)
        self._is_stable = evidence.is_stable
        self._received = evidence if has_begun else None

    def confirms(self, fingerprint: Fingerprint) -> bool:
        """Return whether a fingerprint has the order of the received one, but other random values."""
        scores = agreement((self._received or _Evidence()).fingerprint, fingerprint).values()
        return bool(scores) and max(scores) == 1 > min(scores)

    def expect_other_batches(self) -> None:
        """Forget the job's fingerprint, because the batch size has changed."""
        self._received = _Evidence()

    def note_draw(
        self, epoch: int, fingerprint: Fingerprint | None, *, is_first: bool, may_stop: bool
    ) -> None:
        """Record a draw of the running step. Without `may_stop`, a difference only gets a warning."""
        self._drawn[epoch] = fingerprint
        self._may_stop = may_stop
        if is_first and fingerprint is not None:
            self._new_epoch = epoch

    def on_vote(self) -> None:
        """Raise `JobMismatch` if the step's batches are known to come from another order than the job's."""
        if not (self._drawn and self._dealer.ledger.deals and self._runtime.counts):
            return
        if self._received is not None:
            if text := self._judge(self._received, "the job"):
                logger.warning(text)
            self._received = None
        if self._new_epoch is not None and len(self._runtime.step_members()) > 1:
            self._compare_with_peers(self._new_epoch)

    def _compare_with_peers(self, epoch: int) -> None:
        own = self._dealer.ledger.num_votes, self._manager.replica_id, self._drawn[epoch]
        with self._runtime.channel() as channel:
            parts = channel.all_gather(msgspec.msgpack.encode(own))
        reports = [msgspec.msgpack.decode(part, type=tuple[int, str, msgspec.Raw]) for part in parts or ()]
        if len(reports) < 2:
            return
        # Joiners tend to be wrong in the same way, so the majority counts only among the oldest members.
        counts = Counter(bytes(report[2]) for report in reports)
        _, source, chosen = max(reports, key=lambda report: (report[0], counts[bytes(report[2])]))
        right = msgspec.msgpack.decode(chosen, type=Fingerprint)
        if self._judge(_Evidence(epoch, right), source):
            logger.warning(_OTHER_ORDER, self._dealer.name)
        found = [agreement(right, msgspec.msgpack.decode(other, type=Fingerprint)) for other in counts]
        if not self._runtime.current_step():
            differing = (one for one in map(_of_batch, found) if max(one.values(), default=1) < ALIKE)
            self._on_start([name for one in differing for name in one])
        for scores in [one for one in found if not self._is_proof(one)]:  # The other replicas stop.
            for name, score in scores.items():
                self._is_stable[name] = self._is_stable.get(name, True) and score == 1

    def _is_proof(self, scores: dict[str, float]) -> bool:
        """Return whether no field agrees, although one of integers or text always has so far."""
        scores = _of_batch(scores)
        is_known = any(self._is_stable.get(name) and not name.endswith(FLOATS) for name in scores)
        return self._may_stop and is_known and max(scores.values()) < ALIKE

    def _judge(self, theirs: _Evidence, source: str) -> str:
        """Raise if this rank has another order. Return a warning if it may have one."""
        own = self._drawn.get(theirs.epoch, {})
        scores = agreement(theirs.fingerprint, own or {})
        if (
            not scores
            and not self._has_told
            and not (own and any(own.values()) and own == theirs.fingerprint)
        ):
            self._has_told = True
            reason = "each replica reads its own data" if own is None else "no batches can be compared"
            logger.warning(_UNCHECKED, self._dealer.name, reason)
        if not scores or max(_of_batch(scores).values(), default=1) >= ALIKE:
            self._compare_parts(scores, theirs.epoch, source)
            return ""
        text = _DIFFERS.format(
            name=self._dealer.name,
            replica=self._manager.replica_id,
            epoch=theirs.epoch,
            source=source,
            fields=", ".join(sorted(_of_batch(scores))),
            effect=_STOPS if self._is_proof(scores) else _CONTINUES,
        )
        if self._is_proof(scores):
            self._runtime.log_event("changed data", text)
            raise JobMismatch(text)
        return text

    def _compare_parts(self, scores: dict[str, float], epoch: int, source: str) -> None:
        """Warn of a part of the batches that differs, and of a field that has always been equal until now."""
        changed = [
            name for name, score in _of_batch(scores).items() if score < ALIKE and self._is_stable.get(name)
        ]
        if found := set(differing_parts(scores) or (changed if self._may_stop else ())) - self._reported:
            self._reported |= found
            text = _PARTLY % (
                self._dealer.name,
                self._manager.replica_id,
                source,
                epoch,
                ", ".join(sorted(found)),
            )
            logger.warning(text)

    def on_commit(self) -> None:
        """Forget the draws of the step."""
        self._drawn = {}
        self._new_epoch = None

    on_abort = on_commit
