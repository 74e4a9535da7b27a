"""Track the members of a job from any process, without torch and without a training loop.

`Membership` runs the keeper's state machine (`core_driver.py`) on a background thread of the caller's
process. The protocol is that of a training job. The thread takes the part of the ranks: it asks for a quorum
as soon as the last one has ended, so the program's own threads never hold up a peer.

Such a member differs from a trainer's keeper in these ways:

* A member asks for the next quorum as soon as its own has ended or a peer's lease is gone. A proposer that
  sees a joiner's ticket aborts the quorum.
* A member gives its quorum up before its lease can expire, so there is no `outage_grace`, and a takeover
  waits for only one second.
* The first id in an empty etcd comes from the clock. A member asks at most ten times per second, so the ids
  do not outrun the clock (invariant I9).
* The job's `config` has `membership_only`, which keeps such members and trainers apart.
"""

from __future__ import annotations

import asyncio
import atexit
import json
import logging
import os
import socket
import threading
import time
import uuid
from collections.abc import Callable, Mapping
from concurrent.futures import Future, InvalidStateError
from contextlib import ExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from ftkit.config import Settings
from ftkit.config.token import require_token
from ftkit.core import events as ev
from ftkit.core.exits import Failure, Kind
from ftkit.core.model import FRESH, Policy, Record, number_by_time
from ftkit.core.protocol import PROTOCOL
from ftkit.errors import (
    ConfigError,
    EtcdAuthError,
    EtcdError,
    EtcdNoSpace,
    EtcdUnavailable,
    FtkitError,
    Left,
    QuorumTimeout,
)
from ftkit.etcd.client import Etcd
from ftkit.etcd.embedded import reachable
from ftkit.etcd.keys import JobKeys
from ftkit.etcd.settings import etcd_settings
from ftkit.groups.store import RendezvousStore
from ftkit.keeper.admission import Admission, own_config
from ftkit.keeper.core_driver import CoreDriver
from transport.closing import Closing
from transport.threads import start_daemon

if TYPE_CHECKING:
    from typing_extensions import Unpack  # It is in `typing` since Python 3.11.

    from ftkit.config.arguments import SettingArguments

logger = logging.getLogger(__name__)

MAX_DATA_BYTES = 64 * 1024
"""The size limit for a member's data as JSON. etcd sends each member's data to all members."""

_SETTINGS = (
    *("etcd", "etcd_ca_cert", "etcd_cert", "etcd_key", "etcd_user", "job", "token", "bind", "advertise"),
    *("min_replicas", "max_replicas", "expected_replicas", "lease_ttl", "timeout", "join_timeout"),
)
_FOR_TRAINING = {"group_rank": 0, "group_world_size": 1, "outage_grace": 1e8, "takeover_after": 1e9}
"""Values for settings that only training uses, which no variable and no `lease_ttl` can contradict."""

_TAKEOVER_S = 1.0
"""How long new members wait after all members of the last quorum have lost their leases.

A trainer commits for `outage_grace` without etcd, so training waits much longer (invariant I3). Here, a
member gives its quorum up before its lease can expire.
"""

_LOOK_S = 0.25
_CLOSE_S = 5.0
_SHORTEST_QUORUM_S = 0.1
"""The least time between two requests for a quorum, so that the ids do not outrun `number_by_time`."""


class Quorum:
    """An agreed, numbered list of members, as `Membership.wait` returns it. Any thread may use it."""

    def __init__(self, offer: ev.Offer, name: str, doubt: Callable[[], str]) -> None:
        """Describe an offered quorum. `doubt` returns why this process may have been excluded, or ""."""
        records = [offer.records[entry.replica_id] for entry in offer.quorum.members]
        self.id = offer.quorum.id
        """The quorum's number. A later quorum has a higher one, so it can serve as a fencing token."""
        self.members: Mapping[str, Any] = {r.replica_id: json.loads(r.user_data["data"]) for r in records}
        """Each member's data by its name, sorted by name."""
        self.rank = list(self.members).index(name)
        """The position of this process in `members`."""
        self.store = records[0].rendezvous
        """The address at which the members' process groups meet. It contains a secret."""
        self._doubt = doubt
        self._ended: Future[str] = Future()

    @property
    def is_current(self) -> bool:
        """Whether the quorum still holds, as far as this process can know. Once False, it stays False."""
        return not self.why_ended

    @property
    def why_ended(self) -> str:
        """The reason why the quorum has ended, or "" while it is current."""
        # After a suspension, the caller may run before any background thread does.
        if why := self._doubt():
            self.end(why)
        return self._ended.result() if self._ended.done() else ""

    def end(self, why: str = "") -> None:
        """End this quorum for all members, so that they form a new one. Do nothing if it has ended."""
        with suppress(InvalidStateError):
            self._ended.set_result(str(why)[:1000] or "a member has ended the quorum")

    def on_end(self, callback: Callable[[str], object]) -> None:
        """Call `callback` with the reason, on a new thread, when the quorum ends or if it has ended."""
        self._ended.add_done_callback(
            lambda ended: start_daemon("ftkit-quorum-end", callback, ended.result())
        )

    def __repr__(self) -> str:
        return f"<Quorum {self.id} of {', '.join(self.members)}>"


class Membership(Closing):
    """The registration of this process as a member of a job. See docs/toolkit.md.

    The constructor returns when the process is registered. From then on, a background thread keeps it in
    the job's quorums until `close`, the end of the `with` block or the end of the interpreter. Any thread may
    call the methods.

    A forked child, such as a loader's worker, cannot use its parent's membership and does not disturb it.
    gRPC logs a line at each fork unless you set `GRPC_ENABLE_FORK_SUPPORT=0`. Start processes that register
    themselves with `spawn` or `subprocess`.

    Args:
        name: a name that no other live member has. The default is the setting `replica_id`.
        data: a JSON value of up to 64 KiB, which all members can read. It arrives as `json.loads` returns it.
        min_replicas: the fewest members that form a quorum.
        settings: `etcd` and its credentials, `job`, `token`, `bind`, `advertise`, `max_replicas`,
            `expected_replicas`, `lease_ttl`, `timeout` and `join_timeout`. Their variables apply too.

    Raises:
        ConfigError: the data or a setting is invalid.
        NameInUse: another live process has this name.
        JobMismatch: the job is a training job, or its members have other settings.
        EtcdError: etcd refuses this process, or has not registered it within `timeout` plus `lease_ttl`.
    """

    def __init__(
        self,
        name: str | None = None,
        data: object = None,
        *,
        min_replicas: int | None = None,
        **settings: Unpack[SettingArguments],
    ) -> None:
        """Register this process."""
        text = _encode(data)
        if unused := sorted(settings.keys() - _SETTINGS):
            raise ConfigError(f"Membership has no setting {unused[0]!r}; it takes {', '.join(_SETTINGS)}")
        self._settings = Settings.resolve(
            None, replica_id=name, min_replicas=min_replicas, **settings, **_FOR_TRAINING
        )
        if self._settings.alone:
            raise ConfigError("Membership needs etcd; unset FTKIT_ALONE, and set FTKIT_ETCD=embedded instead")
        self.name = self._settings.replica_id
        """The name of this member."""
        self._pid = os.getpid()
        self._changed = threading.Condition()
        self._quorum: Quorum | None = None
        self._is_registered = False
        self._error: Callable[[], BaseException] | None = None
        """Creates the exception that says why this process is no longer a member."""
        self._waiting = f"waiting for etcd at {', '.join(self._settings.etcd)}"
        self._ask_at = 0.0
        with ExitStack() as opened:
            self._open(opened, text)
            self._thread = start_daemon("ftkit-membership", self._run, opened.pop_all())
        atexit.register(self.close)
        try:
            self._await_registration()
        except BaseException:
            self.close()
            raise

    def current(self) -> Quorum | None:
        """Return the current quorum without waiting, or None if this process is in none at the moment.

        Raises:
            Left: an operator has drained or evicted this member; it is a SystemExit with code 0.
            NameInUse: another process has taken the name while this one was suspended or cut off.
            FtkitError: the membership is closed, or belongs to the parent process.
        """
        self._check_process()
        if self._error is not None:
            raise self._error()
        quorum = self._quorum
        return quorum if quorum is not None and quorum.is_current else None

    def wait(self, *, after: Quorum | int | None = None, timeout_s: float | None = None) -> Quorum:
        """Return the current quorum, and wait for one if there is none.

        With `after`, a quorum or its id, wait for a later quorum. Quorums that have already ended are
        skipped. Raise QuorumTimeout after `timeout_s` seconds, and otherwise the same errors as `current`.
        """
        known = after.id if isinstance(after, Quorum) else after or 0

        def later() -> Quorum | None:
            quorum = self.current()
            return quorum if quorum is not None and quorum.id > known else None

        self._check_process()
        with self._changed:
            found = self._changed.wait_for(later, timeout_s)
        if found is None:
            why = self._waiting if self.current() is None else "the members have not changed"
            raise QuorumTimeout(f"{self.name} has got no new quorum within {timeout_s:g} s: {why}")
        return found

    def close(self) -> None:
        """Leave the job. The other members continue in a new quorum. This is idempotent."""
        if os.getpid() == self._pid:  # The exit of a forked child must not end its parent's membership.
            atexit.unregister(self.close)
            self._soon(self._leave, "closed", partial(FtkitError, f"the membership of {self.name} is closed"))
            # The limit matters if a signal handler has interrupted code that holds the lock.
            self._thread.join(self._settings.lease_ttl + _CLOSE_S)

    def _check_process(self) -> None:
        if os.getpid() != self._pid:
            raise FtkitError(f"the membership of {self.name} belongs to the parent of this forked process")

    def _open(self, opened: ExitStack, data: str) -> None:
        """Create the connections, and queue the request to join. `opened` closes them."""
        require_token(self._settings)
        settings = opened.enter_context(reachable(self._settings))
        store = opened.enter_context(RendezvousStore(settings.bind, settings.advertise))
        etcd = opened.enter_context(Etcd(etcd_settings(settings)))
        keys = JobKeys(settings.job, settings.token or etcd.channel.derived_token)
        policy = replace(settings.policy(), takeover_after=_TAKEOVER_S, outage_grace=Policy().outage_grace)
        record = Record(
            replica_id=self.name,
            incarnation=uuid.uuid4().hex,
            host=socket.gethostname(),
            pid=self._pid,
            rendezvous=store.address,
            user_data={"data": data},
            protocol=PROTOCOL,
        )
        self._loop = asyncio.new_event_loop()
        self._loop.set_exception_handler(
            lambda _, context: self._on_error(context.get("exception") or FtkitError(context["message"]))
        )
        self._core = CoreDriver(
            self._loop,
            etcd,
            keys,
            self.name,
            record.incarnation,
            policy,
            settings.lease_ttl,
            on_effect=self._on_effect,
            on_handled=self._on_handled,
            on_admitted=lambda _: None,
            on_error=self._on_error,
        )
        opened.callback(self._loop.close)
        opened.callback(self._core.close)
        config = own_config(
            policy, group_world_size=1, digest_every=0, token=settings.token, fingerprint="", layout=()
        )
        admission = Admission(etcd, keys, self.name, replace(config, membership_only=True))
        self._core.join(ev.Ready(record=record), admission)

    def _await_registration(self) -> None:
        timeout_s = self._settings.timeout + self._settings.lease_ttl  # A predecessor may hold the name.
        with self._changed:
            if not self._changed.wait_for(lambda: self.current() or self._is_registered, timeout_s):
                raise EtcdUnavailable(f"{self.name} was not registered in {timeout_s:g} s: {self._waiting}")

    def _soon(self, callback: Callable[..., object], *arguments: object) -> None:
        with suppress(RuntimeError):  # The loop is closed, because this process has left the job.
            self._loop.call_soon_threadsafe(callback, *arguments)

    def _doubt(self, lease: int) -> str:
        """Return why a quorum that was entered under `lease` may have been replaced unnoticed, or ""."""
        self._check_process()
        # A new lease changes the id before the time, so the time must be read first.
        is_late = self._core.lease.unheard_s >= self._settings.lease_ttl
        if is_late or self._core.member.silent:
            return f"{self.name} was suspended, or has had no contact with etcd for lease_ttl"
        return "" if self._core.lease.id == lease else f"{self.name} has lost its lease"

    # -- on the background thread --------------------------------------------------------------------

    def _run(self, opened: ExitStack) -> None:
        with opened:
            self._core.start()
            self._loop.call_soon(self._look)
            self._loop.run_forever()

    def _look(self) -> None:
        self._loop.call_later(_LOOK_S, self._look)
        self._core.look()
        self._settle()

    def _on_handled(self, event: ev.Event) -> None:
        if isinstance(event, ev.Vanished):
            self._loop.stop()
        elif isinstance(event, ev.Held) and event.member:
            with self._changed:
                self._is_registered = True
                self._changed.notify_all()
        self._loop.call_soon(self._settle)

    def _on_effect(self, effect: ev.RankEffect) -> None:
        match effect:
            case ev.Offer():
                self._enter(Quorum(effect, self.name, partial(self._doubt, self._core.lease.id)))
            case ev.AbortWork():
                self._end_quorum(effect.why)
            case ev.Suspects() if effect.names:
                self._end_quorum(f"the lease of {effect.names[0]} has ended")
            case ev.Waiting():
                self._waiting = effect.reason
            case ev.Leave():  # This is queued, because the state machine has yet to acknowledge the request.
                why = f"{self.name} has left the job at an operator's request ({effect.what})"
                self._loop.call_later(_LOOK_S, self._leave, effect.what, partial(Left, why))

    def _enter(self, quorum: Quorum) -> None:
        logger.info("%s is in quorum %d of %d members", self.name, quorum.id, len(quorum.members))
        self._ask_at = time.monotonic() + _SHORTEST_QUORUM_S
        self._waiting = "waiting for the next quorum"
        quorum.on_end(lambda _: self._soon(self._loop.call_at, self._ask_at, self._settle))
        with self._changed:
            self._quorum = quorum
            self._changed.notify_all()

    def _end_quorum(self, why: str) -> None:
        if self._quorum is not None:
            self._quorum.end(why)

    def _settle(self) -> None:
        """End the quorum if a process can join it, and ask for the next one if this process is in none."""
        seen = self._core.seen
        quorum = self._quorum
        limit = self._settings.max_replicas
        if self._error or self._core.member.want or not (self._is_registered and seen.is_complete()):
            return
        if quorum is not None:
            # Only the proposers see the tickets. Their abort tells the other members.
            joiners = seen.tickets_seen.keys() - quorum.members.keys() if seen.tickets_seen else ()
            if joiners and not 0 < limit <= len(quorum.members):
                quorum.end(f"{min(joiners)} joins")
            if quorum.is_current or time.monotonic() < self._ask_at:
                return
        want = ev.Want(
            version=FRESH,
            failed="" if quorum is None else quorum.why_ended,
            trains_since=None if quorum is None else 0,  # Only a first quorum waits for `expected_replicas`.
            # I9: etcd may have lost ids, or come from a backup, so every id keeps up with the clock.
            resumed=seen.quorum is None or number_by_time(time.time()) > seen.quorum.id + 1,
        )
        self._core.feed_now(want)

    def _on_error(self, error: BaseException) -> None:
        """Leave the job after an error, unless etcd may recover from it while this process is a member."""
        is_refused = isinstance(error, EtcdAuthError | EtcdNoSpace) and not self._is_registered
        if is_refused or not isinstance(error, EtcdError):
            if self._is_registered:
                logger.error("%s leaves the job: %s", self.name, error)
            self._leave("failed", lambda: error.with_traceback(None))
        elif str(error) != self._waiting:
            logger.warning("%s: %s", self.name, error)
            self._waiting = str(error)

    def _leave(self, how: str, error: Callable[[], BaseException]) -> None:
        """Record this member's exit in etcd, and then stop the thread. Later calls raise `error()`."""
        if self._error is not None:
            return
        self._end_quorum(f"{self.name} has left")
        with self._changed:
            self._error = error
            self._changed.notify_all()
        # If etcd does not answer, the lease expires in this time anyway.
        self._loop.call_later(self._settings.lease_ttl if self._is_registered else 0, self._loop.stop)
        if self._is_registered:
            # After an exit with the text "left", `decide` would waive `min_replicas` to let training end.
            self._core.post(ev.Goodbye(how=how, failure=Failure(Kind.LEFT)))


def _encode(data: object) -> str:
    try:
        text = json.dumps(data, allow_nan=False)
    except (TypeError, ValueError, RecursionError) as error:
        raise ConfigError(f"a member's data must be a JSON value: {error}") from None
    if len(text) > MAX_DATA_BYTES:
        raise ConfigError(
            f"a member's data has {len(text)} bytes as JSON, but the limit is {MAX_DATA_BYTES}; "
            "serve large data with `transport`, which needs torch, and put its address into the member's data"
        )
    return text
