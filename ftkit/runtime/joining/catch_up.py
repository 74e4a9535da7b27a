"""Let a joiner catch up during the other members' steps, so that its heal has little left to move.

The joiner enters the quorum with an outdated copy of the state, and loads everything but the large tensors
from one member, its source. It then repeats the last member's steps: it reads the same batches, and receives
the results of all collectives, but adds nothing to them (invariant I17). During each step, a `Sweep` fetches
some of the large tensors. When all of them have arrived, a heal follows, and the joiner contributes. If that
heal would hash for long, the members first run a `StateCheck` during one more step. A hot spare stays in the
quorum without healing. A joiner that slows the members too much heals at once, or waits outside as a spare.

Each step has two more exchanges meanwhile. The one after the update tells the joiner that its source's state
is constant. The one before the next step decides whether to heal.

If the joiner's script is about to use the model for anything but a training step, the joiner first downloads
all that still differs. The other members are not involved, and wait for it before their next step.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial

import msgspec
import torch
from torch.utils.hooks import RemovableHandle

from ftkit.core.heal_plan import catch_up_sources
from ftkit.core.join_plan import SHORT_HEAL, WINDOW
from ftkit.core.model import BROKEN, Quorum, Record
from ftkit.core.rank import Phase
from ftkit.errors import GroupError, HealError
from ftkit.keeper.progress import StepPhase
from ftkit.runtime.activity.sections import section
from ftkit.runtime.feature import Feature
from ftkit.runtime.features.batch_check import UncopiedHook
from ftkit.runtime.joining.copy_ahead import CopyAhead
from ftkit.runtime.joining.copy_source import FREED
from ftkit.runtime.joining.state_check import StateCheck
from ftkit.runtime.joining.sweep import Sweep
from ftkit.runtime.quorum.connections import first_line
from ftkit.runtime.quorum.transfer_report import TransferReport
from ftkit.runtime.state.live import LiveState, Outline
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.step.training_step import TrainingStep
from transport import StateMismatch, TransportError
from transport.state.match import Examples
from transport.state.staging import wait_for_device

logger = logging.getLogger(__name__)

ATTEMPTS = 3
"""How many times a joiner may begin to catch up before it heals at once."""
SLOWDOWN = 1.25
"""The factor by which a joiner may lengthen the steps for free, because any further member slows them."""
DELAY_S = 10.0
"""The seconds that a joiner may cost the members beyond that, even if its heal would be shorter."""
REPORT_S = 10.0
BEFORE_HEAL = (Phase.COMPARING, Phase.HEALING)
HEAL, CHECK, FETCH = range(3)
"""What a member wants next. The highest value of all members counts."""
_INCOMPLETE = (
    "the script needs the model, but this replica was still catching up, and its source has %s; restart this "
    "replica"
)


class CatchUp(Feature):
    """Postpones the heal of a joiner whose state is large. Every member takes part."""

    in_local_training = False  # The members train on during a heal there.

    def __init__(
        self, step: TrainingStep, state: StateRegistry, copy_ahead: CopyAhead, step_s: Callable[[], float]
    ) -> None:
        """`step_s` returns the median duration of this rank's latest steps."""
        self._step_s = step_s
        self._step, self._state, self._copy_ahead = step, state, copy_ahead
        self._live = step.quorums.healer.live
        self._quorums, self._rank, self._settings = step.quorums, step.rank, step.quorums.settings
        self._connections = step.quorums.connections
        self._is_undecided = self._is_refused = self._is_on = False
        self._attempts = self._former_id = self._id_before = 0
        self.has_read_rank = False
        """Whether the script asks for its rank, which a joiner shares with its source."""
        self._sweep: Sweep | None = None
        """The joiner's download, until it has ended."""
        self._check: StateCheck | None = None
        self._hooks = ExitStack()
        self._window_s = self._began = self._reported = 0.0
        self._num_steps = self._saved_after = 0
        self._usual_s = 0.0
        """The duration of the members' steps before any joiner began to catch up."""
        self._delay_s = 0.0
        """The seconds that this joiner has cost the members. Fast steps reduce them again."""
        self._was_too_slow = False

    def shown_id(self) -> int:
        """Return the quorum id for the script, which may rely on a new id whenever the contributors change.

        While joiners catch up, this is the id of the previous quorum, which had the same contributors.
        A rank that enters a quorum during a failed step keeps its id until that is decided, so ids only rise.
        """
        quorum = self._quorums.quorum
        if self._is_undecided and quorum is not None and quorum.after and self._rank.phase in BEFORE_HEAL:
            return self._id_before
        return self._former_id if self._is_on else 0 if quorum is None else quorum.id

    @property
    def _is_possible(self) -> bool:
        return self._live is not None and self._settings.catch_up is not False

    # -- a new quorum ----------------------------------------------------------------------------------

    @property
    def wants_hot_spare(self) -> bool:
        """Whether the settings ask for a hot spare, and this replica can be one."""
        is_wanted = (
            bool(self._settings.catch_up) and self._settings.max_replicas > 1 and not self._was_too_slow
        )
        return is_wanted and self._is_possible and self._attempts < ATTEMPTS

    def greeting(self) -> list[int]:
        """Return whether this rank objects to postponing a heal, and what its script knows of the members."""
        rank, copy = self._rank, self._copy_ahead.result
        refuses = not self._is_possible
        if rank.replica_id in rank.behind:  # Another replica joins or leaves.
            self._attempts = 0
        elif not rank.joins:
            refuses |= rank.version == BROKEN
        elif not self._settings.catch_up:
            refuses |= not self._copy_ahead.stages.catch_up
            refuses |= copy is None or copy.is_exact or self._is_heal_short(copy.changing_bytes)
        self._id_before = self.shown_id()
        usual_us = int(1e6 * (self._usual_s if self._is_on else self._step_s()))
        before = [0, 0, 0] if rank.joins else [self._id_before, self._step.num_replicas(), usual_us]
        return [refuses or self._attempts >= ATTEMPTS, self.has_read_rank, *before]

    def _is_heal_short(self, changed_bytes: int) -> bool:
        copy = self._copy_ahead.result
        if copy is None or self._settings.catch_up:
            return False
        return copy.heal_s(changed_bytes, on_gpu=self._state.gpu() is not None) < SHORT_HEAL * copy.step_s

    def met(self, quorum: Quorum, records: Mapping[str, Record], reduced: Sequence[int]) -> None:
        """Record whether a member objects."""
        self._is_undecided, self._is_on = True, False
        refuses, reads_rank, self._former_id, num_before, usual_us = reduced
        self._usual_s = usual_us / 1e6
        # Beside a lone member, a joiner's rank would be 0 or out of range. Either may break the script.
        is_ambiguous = reads_rank and num_before == 1
        has_shrunk = self._rank.plan is None or len(self._rank.plan.sources) != num_before  # See `shown_id`.
        self._is_refused = bool(refuses or is_ambiguous or has_shrunk)
        self._is_refused |= self._connections.shard_table is not None

    def prepare(self, *, may_block: bool) -> bool:
        """Postpone a heal, or decide between two steps whether it is due."""
        rank, phase, settings = self._rank, self._rank.phase, self._settings
        if not may_block or phase is Phase.READY:
            return False
        if self._sweep is not None:
            self._sweep.finish(at_once=True)
        is_undecided, self._is_undecided = self._is_undecided, False
        if phase is Phase.CATCHING_UP:
            self._continue()
            return True
        self.close()
        if phase not in BEFORE_HEAL:
            return False
        if is_undecided and not self._agree([self._is_refused or not rank.may_postpone_heal()])[0]:
            self._quorums.progress.mark(StepPhase.HEALING)
            with self._quorums.waiting():
                self._begin()
            return True
        is_planned = is_undecided and rank.quorum is not None and rank.quorum.after
        is_overruled = is_planned and rank.plan is not None and rank.plan.heals
        if is_overruled and settings.catch_up:
            logger.warning("catch_up is set, but this replica cannot catch up now; see docs/joining.md")
        if rank.is_overfull:  # The next quorum has at most `max_replicas` members.
            self._attempts += bool(is_overruled)
            self._quorums.fail(GroupError("the quorum has no room for its spare"))
        return rank.is_overfull

    def _agree(self, numbers: list[int]) -> list[int]:
        return self._step.in_group(lambda: self._connections.agree(numbers))

    def _begin(self) -> None:
        """Send the state without its large tensors from the sources to the joiners."""
        rank, live, quorum, plan = self._rank, self._live, self._rank.quorum, self._rank.plan
        assert live is not None and quorum is not None and plan is not None, "no member objects"  # noqa: PT018
        sources = catch_up_sources(plan)
        source = self._quorums.offers[quorum.id].records[sources.get(rank.replica_id, rank.replica_id)]
        address = source.transports[self._settings.group_rank]
        try:
            with self._quorums.healer.transferring(quorum.id, name := f"{quorum.id}.outline"):
                if plan.heals:
                    self._load_outline(live, address, name)
                elif rank.replica_id in sources.values():
                    outline = live.outline(self._state.save())
                    live.forget_temporaries()
                    live.transport.publish(name, msgspec.msgpack.encode(outline))
                self._connections.votes.highest([0], timeout_s=self._settings.heal_timeout)
        except (GroupError, TransportError) as error:
            raise GroupError(first_line(error)) from error
        except Exception as error:  # The heal that follows reports the error if it persists.
            self._attempts = ATTEMPTS
            raise GroupError(f"could not begin to catch up: {error!r}") from error
        rank.postpone_heal()
        self._is_on = True
        self._quorums.note_contributors()
        if not rank.role.may_contribute:
            self._sweep = Sweep(live, self._state, address, self._connections.pool)
            self._began = self._reported = time.monotonic()
            self._num_steps = self._saved_after = 0
            self._watch_script()
            self._quorums.record("catching_up", source=source.replica_id, bytes=self._sweep.total)
            self._sweep.start(0.0, deadline_s=self._settings.timeout)

    def _load_outline(self, live: LiveState, address: str, name: str) -> None:
        self._attempts += 1
        own, received, is_rebuild, failure = self._state.save(), None, False, None
        try:
            raw = live.transport.fetch([address], name, None, deadline_s=self._settings.heal_timeout)
            assert isinstance(raw, bytes), "as published"
            fill = partial(live.fill, msgspec.msgpack.decode(raw, type=Outline), self._rank.begin_heal)
            try:
                received = fill(own)
            except StateMismatch:
                received = fill(Examples(self._state.trained(), own))
            is_rebuild = self._state.is_rebuild(received, own)
        except Exception as error:
            failure = error
        failed, rebuilds = self._connections.agree([failure is not None, is_rebuild])  # H5
        if failed:
            raise failure or GroupError("another rank of the group has not received its state")
        self._state.load(received, is_rebuild=bool(rebuilds))
        live.note(self._state.save())  # Loading may have replaced tensors.

    # -- the steps -------------------------------------------------------------------------------------

    def before_ballot(self) -> None:
        """End the step's download or check. No member updates its state before this rank has voted."""
        if self._sweep is not None or self._check is not None:
            is_over = self._step.collectives.failed or bool(self._rank.error) or not self._is_on
            # The host counts much of a GPU's computation as waiting.
            least_s = 0.0 if self._state.gpu() is None else self._usual_s
            self._window_s = WINDOW * max(sum(self._quorums.timer.own()), least_s)
            for task in (self._sweep, self._check):
                if task is not None:
                    task.finish(at_once=is_over)

    def on_commit(self) -> None:
        """Wait until all members have applied the update."""
        if self._is_on:
            self._num_steps += 1
            assert self._live is not None, "no member objects"
            self._live.wait_for_update()
            self._step.ask(lambda votes: votes.highest([0]))

    def on_abort(self) -> None:
        """Stop, because the source's state will have changed before this rank sees it again."""
        self.close()

    def _continue(self) -> None:
        """Heal if all joiners are ready or the job cannot wait for them, and otherwise fetch a portion."""
        rank, sweep, check, self._check = self._rank, self._sweep, self._check, None
        own = 0 if check is None else check.finish()
        wish = FETCH
        if sweep is None or not sweep.has_more:
            wish = HEAL if sweep is None or self._is_heal_short(0) else CHECK
        numbers = [wish, int(rank.needs_heal or self._is_too_slow()), own, -own]
        if self._live is not None:
            self._live.wait_for_update()  # The script may have updated a moving average.
        limit_s = self._settings.heal_timeout
        found = self._step.ask(lambda votes: votes.highest(numbers, timeout_s=limit_s, heard=len(numbers)))
        differs = found is None or not own or found[2:] != [own, -own]
        wish, needs_heal, failed, differ = self._agree([*(found or numbers)[:2], found is None, differs])
        is_ready = rank.has_room and (wish == HEAL or check is not None)
        heals = (needs_heal or is_ready) and not (failed or rank.loop.place)
        if heals and not rank.role.may_contribute:
            seconds = time.monotonic() - self._began
            self._quorums.record("caught_up", steps=self._num_steps, seconds=seconds, is_equal=not differ)
        if heals or wish != FETCH:
            self._attempts = 0
        rank.continue_catching_up(heals=bool(heals), is_checked=not differ)
        if heals:
            self._is_on = False
            self._delay_s = 0.0
            self._quorums.note_contributors()
        elif wish == CHECK and rank.has_room and not failed:
            small, large = self._quorums.digest(skips_large=True), self._state.large_memories()
            for device in {memory.device for memory in large}:
                wait_for_device(device)
            self._check = StateCheck(small, large, self._connections.pool)
        elif sweep is not None and not failed:
            self._report(sweep)
            sweep.start(self._window_s, deadline_s=self._settings.timeout)

    def _is_too_slow(self) -> bool:
        """Count a step's delay, and return whether this joiner must stop catching up.

        It stops when it has cost the members more than a heal would have, or after `heal_timeout`.
        """
        settings, copy, sweep = self._settings, self._copy_ahead.result, self._sweep
        if sweep is None:
            return False
        if self._usual_s:
            self._delay_s = max(0.0, self._delay_s + self._step_s() - SLOWDOWN * self._usual_s)
        heal_s = 0.0 if copy is None else copy.heal_s(sweep.total, on_gpu=self._state.gpu() is not None)
        allowed_s = max(heal_s, settings.timeout if settings.catch_up else DELAY_S)
        seconds = time.monotonic() - self._began
        if self._delay_s <= allowed_s and not (self._rank.has_room and seconds > settings.heal_timeout):
            return False
        self._was_too_slow = True
        then = "heals now" if self._rank.has_room else "waits as a spare outside the quorum"
        text = "this replica has caught up for %.0f s, and a step takes %.3g s instead of %.3g s, so it %s"
        logger.warning(text, seconds, self._step_s(), self._usual_s, then)
        return True

    def _report(self, sweep: Sweep) -> None:
        self._quorums.progress.transfer(*((sweep.done, sweep.total) if sweep.has_more else (0, 0)))
        if sweep.has_more and time.monotonic() > self._reported + REPORT_S:
            self._reported = time.monotonic()
            text = "catching up while the others train: %d %% of %.0f MB after %d steps"
            logger.warning(text, 100 * sweep.done // sweep.total, sweep.total / 1e6, self._num_steps)

    # -- other uses of the model -----------------------------------------------------------------------

    def _watch_script(self) -> None:
        optimized = self._state.optimized_models()
        for model in self._state.models():
            evaluates = UncopiedHook(partial(self._before_forward, model, model in optimized))
            before_save: Callable[..., RemovableHandle] = model.register_state_dict_pre_hook
            with suppress(RuntimeError):  # TorchScript modules do not accept hooks.
                self._hooks.enter_context(model.register_forward_pre_hook(evaluates, prepend=True))
                self._hooks.enter_context(before_save(UncopiedHook(self._before_save)))

    def _before_forward(self, model: torch.nn.Module, is_optimized: bool, _: object) -> None:
        is_in_step = self._step.started and (model.training or not is_optimized)
        if not (torch.is_grad_enabled() or is_in_step):
            self.complete()

    def _before_save(self, _: object) -> None:
        """Treat `state_dict` as saving, unless it follows every step, as it does for a moving average."""
        if not self._state.in_callback:
            before, self._saved_after = self._saved_after, self._num_steps
            if before < self._num_steps - 1:
                self.complete()

    def complete(self) -> None:
        """On a replica that catches up, download the remaining tensors now, and heal before the next step.

        Raises:
            HealError: the source or one of its tensors is gone, so the script must not use the model.
        """
        sweep, live, quorums = self._sweep, self._live, self._quorums
        if sweep is None or live is None or self._step.committing:
            return
        self._end_sweep()
        try:
            with (
                section(quorums.progress, quorums.timer, "catching up", self._settings.heal_timeout),
                TransferReport("downloading the rest of the state", quorums.progress.transfer) as report,
            ):
                live.wait_for_update()
                _, names = live.transport.fetch_offer(
                    sweep.source,
                    live.memories(),
                    deadline_s=self._settings.heal_timeout,
                    progress=report.update,
                    verify=False,
                    paced=False,
                )
            freed = msgspec.msgpack.decode(live.transport.ask(sweep.source, FREED), type=set[str])
        except TransportError as error:
            raise HealError(_INCOMPLETE % f"stopped answering ({first_line(error)})") from error
        if zeroed := freed.intersection(names):
            raise HealError(_INCOMPLETE % f"freed the tensor {min(zeroed)}")

    on_loop_end = complete

    def close(self) -> None:
        """Stop the download and the check, and remove the hooks."""
        check, self._check = self._check, None
        if check is not None:
            check.finish(at_once=True)
        self._end_sweep()

    def _end_sweep(self) -> None:
        sweep, self._sweep = self._sweep, None
        if sweep is not None:
            sweep.finish(at_once=True)
            self._hooks.close()
            self._quorums.progress.transfer(0, 0)
