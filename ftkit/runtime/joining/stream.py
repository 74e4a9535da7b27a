"""Send the optimizers' moments to the joiners during the first step's passes, instead of in the heal.

The *moments* are the optimizer's large tensors, such as Adam's two averages. A heal can leave them out,
because a joiner needs only the weights to compute a gradient. This *late transfer* then sends them during the
joiner's first forward and backward pass. All members wait for it before they vote, so the sources do not
update the tensors that they are sending (invariant I23).

A script that reads `optimizer.state` during the transfer waits until the transfer has ended. That also holds
on a source, because the script may be about to change the moments.

A joiner's state counts as incomplete until it has the moments (I5). If the quorum fails first, the joiner
heals again, and this time receives everything in the heal.

Where a late transfer would be unsafe or not worth its time, the heal includes the moments.

The transfer has these stages:

1. When a new quorum meets, each member sends a signature of its moments, or zero to refuse the late transfer.
   A reference that the script has kept to a moment would bypass the waits above, so a member refuses if
   Python's reference counts show one.
2. If all signatures are equal, the heal carries placeholders for the moments, in whose place the joiner loads
   its own tensors.
3. The joiner fetches the moments into those tensors on a background thread, and on a GPU through a CUDA
   transfer of its own. If its ranks hold copies of the model, the first rank fetches the moments and passes
   them on.
4. Before the step's vote, the members repeat a small vote until no joiner lacks its moments. No single wait
   is long, so `timeout` still finds a member that hangs, and `heal_timeout` limits the whole transfer.

If the script reads the moments earlier, a joiner waits for its download, and a source asks its joiners until
they have finished. When a joiner repeats the code before an epoch's data loop, ftkit backs up the moments
only if that code accesses them (`loop/repeats.py`).
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext

import torch

from ftkit.core.heal_routes import forwarders, routes_of
from ftkit.core.model import BROKEN, Quorum, Record
from ftkit.core.rank import Phase
from ftkit.errors import HealError
from ftkit.process.changes import in_this_process
from ftkit.runtime.feature import Feature, SaveStatus
from ftkit.runtime.quorum.connections import first_line
from ftkit.runtime.quorum.transfer_report import TransferReport
from ftkit.runtime.state.moments import Moments, is_stock
from ftkit.runtime.state.optimizer_state import members_of
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.step.training_step import TrainingStep
from transport import DistributedTransport, HTTPTransport, TransportError, VersionMismatch
from transport.state.staging import beside_training, wait_for_device
from transport.threadpool import Task

logger = logging.getLogger(__name__)

POLL_S = 0.1
"""The seconds between two questions whether the moments have arrived.

No single wait is long, so the usual time limits still find a member that hangs during a long transfer.
"""
_ARRIVED = b"arrived"
_INCOMPLETE = (
    "this replica was joining when its quorum failed, and has received only a part of the optimizer's state. "
    "Save the state only if manager.is_checkpoint_writer() is true"
)


class MomentStream(Feature):
    """One rank's part in the late transfers of moments, as a source or as a joiner."""

    in_local_training = False

    def __init__(self, transport: HTTPTransport, state: StateRegistry, step: TrainingStep) -> None:
        self._transport = transport
        self._state = state
        self._step = step
        self._quorums = step.quorums
        self._rank = step.rank
        self._settings = step.quorums.settings
        self._is_agreed = False
        """Whether the members of the current quorum have decided on a late transfer."""
        self._records: Mapping[str, Record] = {}
        self._quorum: Quorum | None = None
        """The quorum whose transfer has begun, until the members have voted on its end."""
        self._readers: list[str] = []
        """The addresses of the ranks that may download from this one."""
        self._download: Task | None = None
        self._arrived = ""
        """The name of the last transfer that this rank has received completely."""
        self._hooks = ExitStack()
        self._ending = threading.RLock()
        self._waiting_since: float | None = None
        self._has_begun = self._was_used = self._has_failed = self._is_off = False
        self._use_here = in_this_process(self._use)  # A forked child has no thread to wait for.
        self._quorums.waits.sources.append(lambda: [self._waiting_since])

    # -- the decision ------------------------------------------------------------------------------------

    def _find(self) -> Moments:
        """Return the moments of the stock optimizers that ftkit itself saves and loads."""
        optimizers: dict[str, torch.optim.Optimizer] = {}
        owners = []
        objects = self._state.objects
        inner = {id(wrapper): wrapper.optimizer for wrapper in self._step.passes.updates.wrappers}
        for name, item in objects.by_name.items():
            if isinstance(item, torch.optim.Optimizer) and name not in objects.own:
                members = members_of(inner.get(id(item), item))
                if all(map(is_stock, members)):
                    optimizers |= {f"{name}.{at}": member for at, member in enumerate(members)}
                    owners.append(item)
        return Moments(optimizers, owners, lambda: self._state.in_callback)

    def nbytes(self) -> int:
        """Return how many bytes this rank would receive in a transfer, as far as it can tell by itself."""
        return self._measure(self._lasting_refusal, Moments.nbytes)

    def _measure(self, refusal: Callable[[Moments], str], measure: Callable[[Moments], int]) -> int:
        """Return `measure` of this rank's moments, or 0 if they move in the heal, which is always safe."""
        try:
            if not (why := refusal(moments := self._find())):
                return measure(moments)
        except Exception as error:  # A script may keep anything in an optimizer.
            why = f"it could not be examined: {error!r}"
        logger.debug("the heal includes the optimizer's state, because %s", why)
        return 0

    def _lasting_refusal(self, moments: Moments) -> str:
        """Return why this job's moments must always move in the heal, or "" if they need not."""
        if not self._settings.stream_moments:
            return "stream_moments is off"
        if isinstance(self._transport, DistributedTransport):
            return "the process group cannot send it between the gradients"
        if self._step.passes.turns.has_top:
            return "an iteration with several updates begins with a copy of it"
        if len({*moments.optimizers.values()}) < len(moments.optimizers):
            return "an optimizer is registered twice"
        return "" if moments.nbytes() else "`state` has no large optimizer of torch that is free of hooks"

    def _refusal(self, moments: Moments) -> str:
        """Return why this rank needs the moments to move in the heal, or "" if it does not."""
        if why := self._lasting_refusal(moments):
            return why
        if self._has_failed or self._is_off:
            return "an earlier transfer has failed"
        if self._rank.question or self._rank.lacks_members or self._state.rewind.is_repeated():
            return "no step follows at once"
        if self._quorums.features.any_has(SaveStatus.DUE):
            return "the state is about to be saved"
        return "other objects refer to the optimizer's tensors" if moments.has_aliases() else ""

    def greeting(self) -> Sequence[int]:
        """Return the signature of this rank's moments as a maximum and a minimum, or zeros to refuse."""
        self._hooks.close()
        quorum = self._rank.quorum
        if quorum is None or not quorum.after or len(quorum.versions) < 2:
            return [0, 0]
        signature = self._measure(self._refusal, Moments.signature)
        return [signature, -signature]

    def met(self, quorum: Quorum, records: Mapping[str, Record], reduced: Sequence[int]) -> None:
        """Learn whether all members have moments of one layout, and none has refused."""
        self._records = records
        is_alike = len({record.sharding for record in records.values()}) == 1
        self._is_agreed = reduced[0] == -reduced[1] > 0 and is_alike and quorum.finished_at is None

    # -- the transfer ------------------------------------------------------------------------------------

    def during(self, phase: Phase, *, in_step: bool) -> AbstractContextManager[None]:
        """Take part in each heal."""
        return self._around_heal() if phase is Phase.HEALING else nullcontext()

    @contextmanager
    def _around_heal(self) -> Iterator[None]:
        """Leave the moments out of the heal in the block, and then begin their transfer."""
        plan = self._rank.plan
        records = self._records
        assert plan is not None, "a heal follows a plan"
        if not self._is_agreed or plan.drifted or forwarders(routes_of(plan, records)):
            yield
            self._has_failed = False
            return
        moments = self._state.objects.moments = self._find()
        self._quorum = self._rank.quorum
        self._was_used = False
        self._has_failed = plan.heals
        self._has_begun = False
        moments.hide(lambda: self._use_here() if self._has_begun else self._refuse_in_heal(moments))
        with self._state.objects.without(moments):
            yield
            moments.tensors = moments.find()  # Loading may have replaced them.
        if self._was_used:
            raise HealError("a `load_state_dict` has read the optimizer's state before all of it had arrived")
        self._has_begun = True
        self._begin(moments, records)

    def _refuse_in_heal(self, moments: Moments) -> None:
        self._was_used |= moments.has_loaded

    def _begin(self, moments: Moments, records: Mapping[str, Record]) -> None:
        quorum = self._quorum
        plan = self._rank.plan
        own = self._rank.replica_id
        place = self._settings.group_rank
        assert quorum is not None, "the heal has succeeded"
        assert plan is not None, "the heal has succeeded"
        routes = routes_of(plan, records)
        tensors = moments.tensors
        downloads = self._quorums.healer.downloads

        def addresses(names: Sequence[str]) -> list[str]:
            return [records[name].transports[place] for name in names if downloads]

        self._readers = addresses(
            [
                name
                for name, route in routes.items()
                if name != own and own in (*route.sources, *route.siblings)
            ]
        )
        if not plan.heals:
            if self._readers:
                self._transport.publish(_name(quorum), tensors, in_use=True)
            return
        first, *others = records[own].transports
        passes_on = downloads and self._state.is_received_once
        self._readers += others if passes_on else []
        sources = addresses(routes[own].sources) or [first]
        siblings = addresses(routes[own].siblings)
        for optimizer in moments.optimizers.values():
            self._hooks.enter_context(optimizer.register_state_dict_pre_hook(lambda _: self._vouch(moments)))
        devices = {tensor.device for tensor in tensors.values()}
        for device in devices:
            wait_for_device(device)  # Queued kernels may still write to the tensors.

        def download() -> None:
            try:
                with ExitStack() as streams:
                    for device in devices:
                        streams.enter_context(beside_training(device))
                    self._receive(quorum, tensors, sources, siblings if len(siblings) > 1 else [])
                    if passes_on:
                        self._transport.publish(_name(quorum), tensors, in_use=True)
            except Exception as error:
                self._step.abort(quorum.id, f"could not receive the optimizer's state: {first_line(error)}")

        self._download = self._quorums.connections.pool.start(download, "ftkit-stream")

    def _receive(
        self, quorum: Quorum, into: Mapping[str, torch.Tensor], sources: list[str], siblings: list[str]
    ) -> None:
        until = time.monotonic() + self._settings.heal_timeout
        with TransferReport("receiving the optimizer's state", self._quorums.progress.transfer) as report:
            while True:
                try:
                    self._transport.fetch(
                        *(sources, _name(quorum), into),
                        deadline_s=until - time.monotonic(),
                        progress=report.update,
                        joiners=siblings,
                        in_use=True,
                    )
                    break
                except VersionMismatch:  # A slow source still offers what it has sent in the heal.
                    if not self._is_running:
                        raise
        assert report.last is not None, "a fetch reports its end"
        self._rank.end_stream(quorum.id)
        self._arrived = _name(quorum)
        self._has_failed = False
        nbytes = report.last.bytes_done
        seconds = report.last.elapsed_s
        self._quorums.progress.healed(nbytes, self._rank.held)
        self._quorums.record("streamed", bytes=nbytes, seconds=seconds)
        level = logging.DEBUG if self._settings.group_rank else logging.INFO
        logger.log(level, "received %.1f MB of optimizer state in %.3f s of the step", nbytes / 1e6, seconds)

    def answer(self, question: str) -> bytes:
        """Confirm to a peer that the transfer of this name has arrived. Other questions get no bytes."""
        return _ARRIVED if question and question == self._arrived else b""

    # -- waiting for it ----------------------------------------------------------------------------------

    @property
    def _is_running(self) -> bool:
        return self._quorum is not None and self._quorum is self._rank.quorum and not self._rank.error

    def _wait(self, is_done: Callable[[], bool]) -> None:
        """Wait until `is_done()` or the quorum has failed, and then end this rank's part in the transfer."""
        with self._ending:
            quorum = self._quorum
            self._waiting_since = time.monotonic()
            until = self._waiting_since + self._settings.heal_timeout
            try:
                with self._quorums.connections.script_waits():
                    while quorum is not None and self._is_running and not is_done():
                        if self._rank.lacks_moments and self._rank.leaves_now(time.monotonic()):
                            self._step.abort(quorum.id, f"{self._rank.replica_id} leaves while it is joining")
                        elif time.monotonic() > until:
                            self._step.abort(quorum.id, "the optimizer's state was not sent in heal_timeout")
            finally:
                self._waiting_since = None
            self.end()

    def before_ballot(self) -> None:
        """Vote with all members, again and again, until no joiner lacks its moments."""
        if self._quorum is not None and self._rank.phase is Phase.COMPUTING:
            self._wait(self._have_all_received)
            self._quorum = None

    def _have_all_received(self) -> bool:
        if self._download is not None:
            self._download.wait(POLL_S)
        lacks = self._step.ask(lambda votes: votes.highest([self._rank.lacks_moments]))
        return lacks is None or not lacks[0]  # Without an answer, the step has failed.

    def _use(self) -> None:
        """Wait for this rank's own download and for its readers. The other members need not take part."""
        self._wait(self._is_unneeded)
        self._is_off |= bool(self._rank.error)  # The members that do not wait here may have timed out.

    def _is_unneeded(self) -> bool:
        assert self._quorum is not None, "the transfer runs"
        if self._download is not None and not self._download.wait(POLL_S):
            return False
        try:
            while self._readers and self._transport.ask(self._readers[-1], _name(self._quorum)) == _ARRIVED:
                self._readers.pop()
        except TransportError as error:
            self._step.abort(self._quorum.id, f"could not send the optimizer's state: {first_line(error)}")
        time.sleep(POLL_S if self._readers else 0)
        return not self._readers

    def _vouch(self, moments: Moments) -> None:
        """Keep a joiner's `state_dict` from returning moments that are incomplete (I5)."""
        if moments.are_values_needed:
            self._use_here()
            if self._rank.held == BROKEN:
                raise HealError(_INCOMPLETE)

    def prepare(self, *, may_block: bool) -> bool:
        """End the transfer of an earlier quorum, before a heal or a checkpoint uses the tensors."""
        if may_block and self._quorum is not self._rank.quorum:
            self.end()
            self._quorum = None
        return False

    def before_exit(self, *, ended: bool) -> None:
        """Complete the transfer if training has ended before its step."""
        if ended and self._quorum is not None:
            self._use()

    def end(self) -> None:
        """Stop downloading and serving, and let the script reach the moments again."""
        with self._ending:
            quorum = self._quorum
            moments = self._state.objects.moments
            if quorum is None or moments is None:
                return
            if self._download is not None:
                self._transport.abort(_name(quorum))
                with self._quorums.connections.script_waits():  # A failed download may abort NCCL (H8).
                    self._download.wait()
            self._transport.withdraw(keep=False)
            self._download = self._state.objects.moments = None
            if not self._has_failed:
                self._hooks.close()
            moments.reveal()


def _name(quorum: Quorum) -> str:
    return f"{quorum.id}.moments"
