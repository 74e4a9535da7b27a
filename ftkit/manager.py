"""Define the public API of one rank, which `ftkit.runtime.engine` implements.

manager = Manager(min_replicas=2)
model, optimizer, loader = prepare(manager, model, optimizer, loader)
for epoch in manager.epochs(10): ...
"""

from __future__ import annotations

import functools
import hashlib
import random
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Literal, TypeVar

import torch

from ftkit import migrations
from ftkit.core.goodput import Goodput
from ftkit.core.model import Version
from ftkit.core.script_states import State
from ftkit.errors import (
    ConfigError,
    FtkitError,
    GroupOver,
    Overtaken,
)
from ftkit.groups.base import ProcessGroup
from ftkit.groups.quantized import Quantize, codec_of
from ftkit.keeper.messages import SetupStatus
from ftkit.loop.driver import Loops
from ftkit.loop.lone_exit import LoneExit
from ftkit.process.changes import undo_later
from ftkit.process.exit_code import install_exit_code
from ftkit.process.private_names import check_private_names
from ftkit.runtime.activity.sections import section
from ftkit.runtime.broadcast import broadcast
from ftkit.runtime.drivers.hooks import Hook
from ftkit.runtime.drivers.peers import Peers, refuse_shared
from ftkit.runtime.engine import Engine
from ftkit.runtime.feature import Feature
from ftkit.runtime.interfaces.adapters import AdapterInterface
from ftkit.runtime.interfaces.loaders import LoaderInterface
from ftkit.runtime.interfaces.wrappers import WrapperInterface
from ftkit.runtime.plan import settings_with_plan
from ftkit.runtime.reporting import choose_log_format
from ftkit.runtime.state.declaration import declare
from ftkit.runtime.state.objects import StateObject, check_objects
from ftkit.runtime.state.registry import Load, Save, StateRegistry
from ftkit.runtime.step.channel import BARRIER
from ftkit.runtime.step.collectives import Collective
from ftkit.runtime.step.passes import Passes
from ftkit.runtime.step.refusals import Refusals
from ftkit.runtime.stored_writer import StoredWriter
from ftkit.runtime.telemetry import TimelineEvent
from transport import Transport

if TYPE_CHECKING:
    from typing_extensions import Unpack  # It is in `typing` since Python 3.11.

    from ftkit.config.arguments import SettingArguments

T = TypeVar("T")


def _removed(name: str, successor: str) -> property:
    """Return an attribute that raises an error with the step of the upgrade."""

    def refuse(_: object) -> None:
        raise AttributeError(f"Manager.{name} was removed in ftkit 0.10; use Manager.{successor} instead")

    return property(refuse)


class Manager:
    """The object through which a training process takes part in a fault-tolerant job.

    Each process (rank) creates one manager. A replica is a set of ranks that join and fail together. They
    either shard one model, or each holds a copy of it. If they hold copies, ftkit's averages, sums and
    gathers take one value from each rank, as if each rank were a replica.

    Args:
        pg: the process group for the gradients; the default is NCCL for a model on a GPU, and otherwise gloo.
        load_state_dict: a function that loads the result of a peer's `state_dict` callback. Both callbacks
            run between steps on the training thread, and may use collectives within the replica. With
            LocalSGD or DiLoCo, the callbacks handle only the state other than the model, and a joining
            replica receives that state from one peer.
        state_dict: returns the live state without copying it, as nested dicts and lists of tensors and
            numbers.
        state: the objects that a joining replica receives from its peers, by name. Any object with
            `state_dict` and `load_state_dict` is accepted, and so is a plain dict, which is updated in
            place. This argument replaces the two callbacks. See `register_state`.
        config: the values that define this experiment, as a mapping, a dataclass, an `argparse.Namespace` or
            Hydra's configuration. ftkit refuses to resume from a checkpoint that was written with other
            values, or with other options of the optimizers. Without `config`, ftkit compares the command line
            instead. See docs/checkpoints.md.
        config_exclude_keys: the keys of `config` that may differ, such as `run_name` or `logging.dir`.
        min_replicas: the minimum number of replicas for a step.
        transport: how state is sent to a joining replica: "http" (the default), "pg" (over the process
            group), or a custom `Transport`.
        user_data: a few strings that the other members can read with the method `user_data`.
        handle_sigterm: whether to leave the job gracefully at the next step boundary after SIGTERM.
        settings: any field of `ftkit.config.Settings`, such as `etcd`, `job` or `replica_id`.

    Raises:
        ConfigError: the settings are invalid or contradict each other, or `config` cannot be compared.
    """

    def __init__(
        self,
        pg: ProcessGroup | None = None,
        load_state_dict: Load | None = None,
        state_dict: Save | None = None,
        min_replicas: int | None = None,
        *,
        state: Mapping[str, StateObject] | None = None,
        config: object = None,
        config_exclude_keys: Iterable[str] = (),
        transport: Transport | str | None = None,
        user_data: Mapping[str, str] | None = None,
        handle_sigterm: bool = True,
        **settings: Unpack[SettingArguments],
    ) -> None:
        """Check the settings and start the keeper (the sidecar process that talks to etcd).

        The manager joins the job later, at the first step.
        """
        choose_log_format(settings)
        install_exit_code()
        check_private_names("torch")
        chosen = transport if isinstance(transport, str) else None
        declaration = declare(config, config_exclude_keys)
        self.settings = settings_with_plan(
            {"min_replicas": min_replicas, "transport": chosen, **settings}, declaration
        )
        if (load_state_dict is None) != (state_dict is None):
            raise FtkitError(
                "only one of `state_dict` and `load_state_dict` was passed; pass both or neither"
            )
        if state is not None and state_dict is not None:
            raise ConfigError(
                "pass either `state` or the callbacks (`state_dict`, `load_state_dict`), not both"
            )
        if isinstance(pg, Mapping):
            raise ConfigError(
                "the first argument of Manager must be a process group, not a dict; "
                "to pass the state, write Manager(state={...})"
            )
        if state_dict is not None and not (callable(state_dict) and callable(load_state_dict)):
            raise ConfigError("`state_dict` and `load_state_dict` must be functions; pass objects as `state`")
        objects = {} if state is None else check_objects(state)
        self.replica_id = self.settings.replica_id
        """The name of this replica."""
        own = None if isinstance(transport, str) else transport
        self._user_data = dict(user_data or {})
        self._engine = Engine(self.settings, pg, own, self._user_data, declaration)
        _engines.add(self._engine)
        self._driver = self._engine.driver
        self._loops = _follow_loops(self._engine)
        self._standing = self._engine.standing
        if state_dict is not None and load_state_dict is not None:
            self._engine.state.register("user", load_state_dict, state_dict)
        self._engine.state.add_objects(objects)
        if handle_sigterm:
            self._engine.handle_sigterm()

    # -- the loops ---------------------------------------------------------------------------------

    def epochs(self, number: int, *, start: int = 0) -> Iterator[int]:
        """Join the job, and yield the epoch numbers below `number`, beginning with the job's current epoch.

        Use it in place of `range(number)`. `number` is the job's total, so a second loop continues the count.
        If the script has loaded a checkpoint of its own, pass the epoch at which to continue as `start`.
        docs/planned-batch.md says what a failed step undoes.

        A replica that joins or resumes in the middle of an epoch also runs the code before the data loop.
        ftkit undoes its changes to the state, except those that follow a `next(iter(loader))`. For that it
        copies up to 2 GiB to host memory, and the peers may have to wait for the copy.

        That code may draw random numbers, such as a recommender's negative samples. A resumed job draws the
        same ones as an uninterrupted job. A replica that joins draws the same ones as its peers if all have
        the same seed, and otherwise new ones.

        The code after the data loop takes effect once per epoch. If the script has left the data loop with
        `break`, a checkpoint from the code after it resumes inside the data loop.

        A joining replica may break out of this loop, or out of `steps`, in an iteration that was not
        committed, while its peers train on. ftkit then makes it fail as soon as it runs or saves a model,
        asks for the writer, or exits. Its launcher restarts it.
        """
        if start > self._loops.script.epoch:
            self._loops.move_to({"epoch": start})
        return self._loops.epochs(number)

    def steps(
        self, number: int, *, start: int = 0, count: Literal["updates", "iterations"] | None = None
    ) -> Iterator[int]:
        """Join the job, and yield the number of each step until `number` steps are committed.

        Each iteration begins a step, and must call `optimizer.step()`. If the step fails, the same number is
        yielded again; docs/planned-batch.md says what is undone. `start` is the first step of a new job,
        for a script that has loaded a checkpoint of its own. A body that makes several steps is refused,
        unless `count="updates"` says that `number` counts them all.

        With `count="iterations"`, the loop counts as `range` does. Its body may then make several updates,
        as in a GAN or in PPO, or none, if all replicas skip a batch. A replica can join only between two
        iterations. ftkit predicts where an iteration ends from the number of updates in the last eight, so a
        join during an unusually long iteration cuts it short. For example, if the last eight have made at
        most three updates, and a replica joins during one that makes five, the fourth and fifth updates are
        skipped.

        Raises:
            FtkitError: the loop counts updates, but its body keeps ending without `optimizer.step()`.
        """
        if count not in (None, "updates", "iterations"):
            raise ConfigError(f'count must be "updates" or "iterations", not {count!r}')
        if start > self._driver.current_step():
            self.load_state_dict({"step": start})
        if count == "iterations":
            return self._loops.count_iterations(number)
        return self._loops.steps(number, allows_several=count is not None)

    # -- the step ----------------------------------------------------------------------------------

    def start_step(self) -> int:
        """Begin a training step, and return the number of steps that were committed so far.

        If a step is already in progress, no new step begins. If necessary, this replica first joins the
        quorum, which is the set of replicas that train together. A replica that is behind also receives the
        current state from its peers. The call needs no communication while the quorum is unchanged.

        The returned number is the same on all replicas, including one that has just healed. Compute
        step-dependent values from this number, not from an earlier `current_step()`. A script may keep that
        number and count on from it. A replica that enters the job through this method therefore does not
        rehearse (see `join`), because a rehearsal would give it an outdated number.

        Raises:
            Left: this replica was drained or has received SIGTERM; it is a SystemExit with code 0.
            QuorumTimeout: no quorum formed within `quorum_timeout`.
            StepFailed: the step failed more than `max_retries` times in a row.
            StateDiffers: this replica diverged from its peers twice in a row.
            FtkitError: the job refuses this replica.
        """
        self._engine.rehearsal.forgo()
        return self._driver.start_step()

    def join(self) -> None:
        """Join the replicas that are training, without beginning a step.

        If this replica is behind, it receives the current state from its peers. Calling this method again has
        no effect. It raises the same errors as `start_step`. The replica does not rehearse, so the script may
        compute its position from the state.

        A replica does not rehearse (docs/faults.md#joining) in these cases:

        * The script enters the job through this method, `start_step` or `average_metrics`. It may keep the
          step number that it reads then, which would be outdated after a rehearsal. To rehearse, enter the
          job through `epochs`, `steps`, a loader, `zero_grad()` or a framework. If your script keeps the
          first step number that it gets from one of those, set `rehearse=False`.
        * The job cannot train without this replica, and is waiting for it.
        * The replica has no copy of the state. It makes none if the replicas shard the model differently, if
          the job has a custom transport, or if the peer is busy, for example with an evaluation.

        The job moves on during a rehearsal. If it begins another epoch, the rehearsing replica runs the rest
        of the old epoch's code once, and ftkit undoes the effects on the schedulers and on the dicts in
        `state`. If the job finishes, the replica exits with code 0.

        After a replica was killed because it seemed to hang, every replica that joins in the next hour or two
        rehearses. The killed replica may only have had a slow first step, and a rehearsal gives such a step
        the time that it needs.
        """
        self._driver.join(may_rehearse=False)

    start_quorum = _removed("start_quorum", "start_step")

    def allreduce(
        self, tensor: torch.Tensor, should_quantize: Quantize = False, *, average: bool = True
    ) -> Collective:
        """Average or sum a tensor over the replicas, in place and asynchronously.

        With `should_quantize`, the tensor is sent as 8-bit integers (True or "int8") or as "int4". The result
        has the methods `wait()` and `get_future()`. On a GPU, `wait()` blocks the CUDA stream but not the
        CPU. Once an error has occurred in a step, this call does nothing and does not raise. All replicas
        then repeat the step.

        Between two steps, as after `optimizer.step()`, the call blocks, and covers the replicas of the last
        step. If one of them fails, the tensor stays unchanged and `wait()` returns False. There is one
        exception: if the script's first step began with this call, as in a loop without any of ftkit's
        wrappers, a call between two steps begins the next step.

        Raises:
            ConfigError: the tensor is in host memory, but the process group is NCCL.
        """
        return self._engine.wrappers.allreduce(tensor, codec_of(should_quantize), average=average)

    def average_metrics(
        self,
        metrics: Mapping[str, float | torch.Tensor],
        *,
        weight: float | None = None,
        by_all_ranks: bool = False,
    ) -> dict[str, float]:
        """Average a few numbers over the replicas, and return the same averages on every replica.

        All replicas must call this method at the same place in the script with the same names, either within
        a step or between steps. `weight` is the weight of this replica's numbers, such as its number of
        samples, and is 1 by default. If all weights are zero, the averages are NaN. Before the first step,
        the call joins the job.

        If a replica fails between steps, the remaining replicas average without it. If a replica fails within
        a step, the call returns the caller's numbers unaveraged, and the step is repeated.

        If the ranks of a replica hold copies of the model, all of them must call this method. In a sharded
        replica, call it on every rank with `by_all_ranks=True`. Without that argument, rank 0 of each replica
        averages only with rank 0 of the other replicas, and so on. Such a call also returns the numbers
        unaveraged if a replica fails between steps.

        If one replica waits in this call while another waits in a different collective, ftkit warns and
        repeats the step after half a second.
        """
        own = {n: float(v.detach() if isinstance(v, torch.Tensor) else v) for n, v in metrics.items()}
        with self._driver.channel() as channel:
            if weight is None:
                self._engine.step.passes.planned.note_mean()
            return channel.average(own, 1.0 if weight is None else weight, by_all_ranks=by_all_ranks)

    def barrier(self) -> None:
        """Wait until all ranks of all live replicas have made this call; it replaces `dist.barrier`.

        Before the training loop, the call waits for the replicas that start together, and does not join the
        job. If one of them is missing, the first such call waits `join_timeout` for it, and the first step
        does not wait for it again. A replica that starts while the job is already training waits only for its
        own ranks.
        """
        if self._driver.closed:
            return
        if self._driver.joined:
            self.average_metrics(BARRIER, by_all_ranks=True)
        else:
            self._meet(is_barrier=True)

    def broadcast(self, value: T) -> T:
        """Return the value that the first rank of the first replica has passed; it replaces `dist.broadcast`.

        All ranks must call this method at the same place. Each must pass a usable value, and not a
        placeholder such as None, because another replica's value is chosen if the first replica dies. A value
        consists of numbers, strings, paths, tensors and containers of them, and has at most 256 KiB when
        compressed. A tensor is returned on the argument's device, but tensors in containers are returned on
        the CPU.

        Before the replica has joined, the call waits as `barrier` does. A replica that starts while the job
        is already training gets the value that the same call returned at the job's start. After all replicas
        have failed, a new value is chosen. With LocalSGD and DiLoCo, the call works only before the join.

        A replica that joins or resumes within an epoch repeats the code before that epoch's data loop, and
        gets the values that the job's calls have returned there.

        In three cases, the call reaches no peer, and each rank gets its own value back:

        * The current step has failed.
        * `iteration_counts()` is False.
        * A replica has died during the call, and the other peers have already gone on. ftkit then warns.

        To be safe in those cases, keep the result in a dict in `state`, so that ftkit replaces it with the
        job's value. If the value decides which collectives a sharded replica runs, also broadcast it within
        that replica, so that its ranks always agree.

        Raises:
            ConfigError: the chosen value is too large, or would need pickle. All ranks raise this error.
        """
        return broadcast(
            value,
            self._first_message,
            sends=self.settings.group_rank == 0,
            counts=lambda: self.iteration_counts() and not self._engine.step.started,
        )

    def _first_message(self, own: bytes) -> bytes:
        """Return the first rank's message of a broadcast, or an empty one if the peers do not answer."""
        engine = self._engine
        settle = partial(engine.step.head_answers.settle, "broadcast")
        if self._driver.closed or self._loops.script.state is State.REPEATED_HEAD:
            return settle(None) or b""
        if self._driver.joined:
            with self._driver.channel() as channel:
                is_in_step = engine.step.started or engine.step.committing
                messages = channel.exchange(own) if is_in_step else channel.all_gather(own)
            return settle(messages[0] if messages else None) or b""
        message = own and self._meet(value=own).value
        engine.connections.connect_group(engine.bootstrap.group_store)
        group = engine.connections.group_votes
        return message if group is None else group.all_gather(message)[0]

    def _meet(self, *, is_barrier: bool = False, value: bytes | None = None) -> SetupStatus:
        engine = self._engine
        return engine.bootstrap.meet(lambda: bool(engine.step.signalled), is_barrier=is_barrier, value=value)

    def _writes_before_loop(self) -> bool:
        """Return whether no step has begun yet, and this group is the writer."""
        if self._driver.closed or (
            self._driver.joined and (self._driver.is_local or self._engine.step.begun_by)
        ):
            return False
        if not self._driver.joined:
            return self._meet().writes
        return (
            bool(self._standing.quorum_id)
            and self._engine.step.rank.role.may_save
            and self._standing.participating_rank() == 0
        )

    def set_weight(self, w: float) -> None:
        """Set the weight of this replica's gradients in the averages of the current step.

        All replicas must call this method before the backward pass.

        Raises:
            FtkitError: `w` is negative or not finite, or all weights are zero.
        """
        self._engine.step.passes.planned.refuse("set_weight")
        self._driver.start_step()
        self._engine.step.set_weight(w)

    def should_commit(self) -> bool:
        """Agree with the other replicas on whether the step succeeded, and return True if it did.

        The caller must update the parameters only if the result is True.
        """
        return self._driver.should_commit()

    def finish_step(self, error: BaseException | None = None) -> None:
        """Tell the manager that the optimizer update has ended. `ftkit.Optimizer` does this for you.

        If an exception interrupted the update, pass the exception as `error`. This replica then replaces its
        half-updated state with the state of a peer. If this method is never called, the next `start_step`
        assumes that the update succeeded.
        """
        self._driver.finish_step(error)

    def report_error(self, e: Exception, *, at_once: bool = True) -> None:
        """Mark the current step as failed, so that all replicas repeat it.

        With `at_once`, the replicas abort the step immediately. Otherwise they discard it when it ends.
        """
        self._engine.step.report_error(e, at_once=at_once)

    def errored(self) -> Exception | None:
        """Return the first error of this step, if any."""
        return self._standing.errored()

    def iteration_counts(self) -> bool:
        """Return whether the job can keep what the script does in this iteration of its loop.

        The result is False whenever the script runs code whose effects ftkit will discard. An adapter for a
        framework should then not log, make decisions such as stopping early, or retry the step. There are
        five such cases:

        * A joining replica rehearses a step (see `join`).
        * The data loop runs its one uncommitted batch after a resume at the end of an epoch.
        * This replica runs the rest of an epoch that its peers have already finished.
        * `ftkit.parts` runs a batch an extra time in the job's first step, as a trial. If a collective
          may have added up what the script has counted in it, the rest of that step is discarded too.
        * `ftkit.parts` runs a filler, because a planned rank has no data left. The rest of the step counts.

        A result of True does not mean that the step will succeed. `on_abort` reports a failed step.
        """
        step = self._engine.step
        return (
            step.passes.planned.ask_if_counts() and self._engine.adapters.counts and step.rank.role.may_decide
        )

    def section(self, name: str, timeout: float | None = None) -> AbstractContextManager[None]:
        """Return a context manager for a phase that is known to be slow, such as validation or saving.

        `ftkit status` shows the name of the section. Time in a section named "data" is reported as data
        loading. Time in a section named "checkpoint" or "saving" is reported as checkpointing.

        The argument `timeout` replaces the usual limits of hang detection. The replica is then killed only
        after `timeout` seconds without progress. Without the argument, the limit is ten times the manager's
        `timeout` setting, and applies only while peers are waiting for this replica.

        Sections may be nested. An inner section without `timeout` keeps the outer limit.

        Outside of sections, a replica that hangs between steps is killed after ten times the `timeout`
        setting, or after `hang_grace` if that is later.

        If the hung replica is the only live one with the state, it is killed only when `progress_timeout` or
        a section's `timeout` expires. Restarted replicas wait for its state meanwhile. They give up after ten
        times the `timeout` setting, or after the section's limit if that is longer. `ftkit evict --force`
        ends that wait at once.

        Hang detection has these further limits:

        * No peer waits for a replica that rehearses before its join, so only `progress_timeout` or a
          section's `timeout` ends a hang there.
        * If the peers wait in `average_metrics` between steps, they notice a hang up to `heal_timeout` later
          than usual.
        * In a replica that spans several nodes, ftkit can inspect only the ranks on the first node. A hang on
          another node therefore always gets the longer limit, as if it were between steps.
        * A signal handler that hangs during the launch of an NCCL collective is never noticed.
        * A debugger's breakpoint looks like a hang, so raise `hang_grace` to debug a replica of a job.

        Raises:
            ConfigError: the name is empty, or `timeout` is not a positive number.
        """
        quorums = self._engine.step.quorums
        return section(quorums.progress, quorums.timer, name, timeout)

    # -- queries -----------------------------------------------------------------------------------

    def current_step(self) -> int:
        """Return the number of committed steps.

        With LocalSGD or DiLoCo, return the number of synchronizations that were applied to the model.

        Prefer `steps` to a loop over `while manager.current_step() < total`. That loop tests its limit before
        ftkit has loaded the checkpoint, so it begins a step even if the checkpoint already has all steps.
        ftkit discards such a step if it could be one too many. A loop that tests its limit only at the bottom
        can still train one extra step after a resume.
        """
        self._loops.note_read()
        return self._driver.current_step()

    def batches_committed(self) -> int:
        """Return the number of batches in the committed steps, counting one per replica and step.

        An absent replica counts too if the others train on its batches.
        """
        return self._engine.step.batches_committed

    def goodput(self) -> Goodput | None:
        """Return the fraction of the job's time that went into committed steps, and where the rest went.

        The result covers the whole job, including the time before this replica started. It is None until this
        replica has committed two steps since it joined. The call needs no communication.

        The totals survive restarts. They start from zero when a finished job trains again, when a new run
        starts at step 0, and after `ftkit delete`. The figures have three limits:

        * If a fault lengthens a step that is then committed, the step's usual duration counts as productive.
        * While the job stalls, the goodput falls, but the time lost is assigned to a cause only after the
          next step.
        * If all hosts fail at once, up to one `stats_interval` may be assigned to the wrong cause.
        """
        totals = self._engine.meter.totals()
        return None if totals is None else totals.goodput()

    @property
    def quorum_id(self) -> int:
        """The id of the current quorum, which is the set of replicas that train this step together.

        The id is 0 until this replica has joined a quorum.
        """
        return self._standing.quorum_id

    epoch = _removed("epoch", "quorum_id")

    @property
    def version(self) -> Version:
        """The version of this replica's state.

        A version consists of the step number and the id of the quorum that committed the last step.
        """
        return self._engine.step.rank.held

    def members(self) -> tuple[str, ...]:
        """Return the names of the replicas in the current step, in the order of their ranks.

        Raises:
            FtkitError: this replica has not joined a quorum yet. `num_participants` and `participating_rank`
                raise it too.
        """
        return self._standing.members()

    def user_data(self) -> dict[str, dict[str, str]]:
        """Return what each of the `members` has passed as `user_data`, by its name.

        The data of a replica is that of its rank 0. The result is empty while this replica rehearses, because
        it has not met its peers yet; see `iteration_counts`.
        """
        found = self._standing.user_data()
        return {self.replica_id: dict(self._user_data)} if self.settings.alone else found

    def num_participants(self) -> int:
        """Return how many replicas contribute to the current step."""
        self._standing.need_quorum()
        self._engine.step.passes.planned.note_divisor()
        return self._engine.step.num_replicas()

    def planned_replicas(self) -> int:
        """Return the number of replicas to assume when computing epoch lengths and schedules.

        The number follows from `planned_world_size`, or else from `expected_replicas`. It is the same on all
        members, does not change when replicas join or leave, and is available before the first step.
        """
        return self._engine.bootstrap.planned_replicas()

    @property
    def planned_world_size(self) -> int:
        """The number of ranks in all planned replicas; it replaces `dist.get_world_size()`.

        No fault changes it, so use it for learning rates and budgets. As under torchrun, it also counts ranks
        that share a batch. It assumes that all replicas are as large as this one.
        """
        self._engine.world_size_check.note_request()
        return self.planned_replicas() * self.settings.group_world_size

    def participating_rank(self) -> int:
        """Return this replica's rank among those in the current step."""
        return self._standing.participating_rank()

    def data_parallel_rank(self) -> int:
        """Return the index of this rank's copy of the model in the current step; it replaces DDP's rank.

        If the ranks of a replica shard one model, the result is `participating_rank()`.
        """
        return self._standing.place()[0]

    def data_parallel_size(self) -> int:
        """Return how many copies of the model take part in the current step; it replaces DDP's world size."""
        return self._standing.place()[1]

    def is_participating(self) -> bool:
        """Return whether this replica is currently among those that train together.

        Only those replicas contribute gradients to a step.
        """
        return self._engine.step.rank.plan is not None

    @functools.cached_property
    def writer(self) -> StoredWriter:
        """A replacement for `rank == 0` that a script may store, as in `is_main = manager.writer`.

        The writer's role moves to another replica if the writer dies, so the value is not a plain bool. Each
        test, such as `if is_main:`, asks `is_checkpoint_writer` again. Do not store the result of
        `not is_main` or of `is_main and x`, because that result would not follow the role.
        `manager.writer.only(create)` opens a logger on whichever rank is the writer.
        """
        duty = self._engine.writer
        writer = StoredWriter(self.is_checkpoint_writer, has_successor=lambda: duty.committed)
        self.on_commit(lambda: writer.note_role(writes=duty.saves and self.settings.group_rank == 0))
        return writer

    def is_checkpoint_writer(self) -> bool:
        """Return whether this rank should write checkpoints.

        Among all the replicas that train together, only one rank gets True. If its replica dies, for example
        during a validation, another one takes over.

        Before the loop, the first call waits for the planned replicas, for at most `join_timeout`. A replica
        that starts while the job is already training gets False before its loop, although it may become the
        writer later.
        """
        self._loops.note_writer_query()
        if self.settings.group_rank == 0 and self._writes_before_loop():
            return True
        self._driver.finish_update()
        if self.settings.group_rank:
            self._engine.succession.note_question()
            return False
        is_chosen = self._engine.writer.saves or self._engine.succession.includes_rank()
        return is_chosen and not self._standing.is_left_out()

    def is_checkpoint_group(self) -> bool:
        """Return whether this replica is the one that should write checkpoints.

        Use this when all ranks of a replica write a checkpoint together. The result is the same on all ranks
        of the replica. It is valid after a committed step, until the next `zero_grad`. If the writer dies,
        another replica takes over, provided that all its ranks make the same calls of this method.
        """
        if self.settings.group_world_size == 1:
            return self.is_checkpoint_writer()
        self._driver.finish_update()
        self._loops.note_writer_query()
        # Ranks learn of an exclusion at different times, but must all agree.
        return (
            self._engine.writer.saves
            or self._writes_before_loop()
            or self._engine.succession.includes_group()
        )

    def seed(self, base: int) -> int:
        """Seed torch, `random` and numpy (if imported) differently on each rank, and return the seed.

        Call this after the model is built. The seed depends only on `base`, the `replica_id` and the rank
        within the replica, so it is the same in every run. For numbers that must be equal on all replicas,
        use a separate generator. With a planned batch, ftkit seeds each batch itself, and `base` only sets
        the job's seed.

        **Restarts.** With a constant `base`, a restarted replica repeats its earlier random numbers. To avoid
        that, call `manager.seed(base + manager.start_step())`. That call also replaces the generators that a
        checkpoint has restored, so it gives new numbers to a run that branches from a checkpoint. If the
        script creates one random iterator before its loop, make the call after `ftkit.prepare` and before it
        creates the iterator. The replica then joins without a rehearsal.

        **Resumes.** A checkpoint holds each rank's global generators, and the generators in `state`. They are
        restored when the first step begins. A replica whose `replica_id` is not in the checkpoint gets a new
        seed. In three cases, a resumed job draws other numbers than an uninterrupted one:

        * The loop draws random numbers between two steps, other than in the code before an epoch's data loop.
          Or it seeds a generator only in its first step.
        * A loader that ftkit does not divide shuffles with the same global generator that dropout uses.
        * DiLoCo or LocalSGD wrote the checkpoint in the background.

        **Joins.** A joining replica keeps the seeds that the script has given to its global generators. ftkit
        changes only the generators in `state`, and a global generator from which the code before an epoch's
        data loop draws. If such a generator was equal on all replicas, the joining replica receives its
        state. Otherwise the joining replica gives it a new seed.

        Within `optimizer.step()`, all replicas always draw the same numbers.
        """
        name = f"{base}/{self.settings.group_rank}/{self.replica_id}".encode()
        seed = int.from_bytes(hashlib.blake2b(name, digest_size=8).digest(), "big") >> 1
        self._engine.step.passes.planned.seed.name(seed, base)
        torch.manual_seed(seed)
        random.seed(seed)
        numpy = sys.modules.get("numpy")
        if numpy is not None:
            numpy.random.seed(seed % 2**32)
        return seed

    # -- state -------------------------------------------------------------------------------------

    def register_state(self, state: Mapping[str, StateObject]) -> None:
        """Register objects whose state a joining replica receives from its peers.

        This has the same effect as `Manager(state=...)`. Call it before the first step. ftkit's own wrappers
        may be passed in place of what they wrap. The state of this manager's `DataLoader` is always
        transferred, whether or not the loader is passed.

        To detect divergence, the replicas also compare the parameters of the registered modules and the state
        of the registered optimizers.

        Raises:
            ConfigError: an object lacks `state_dict` or `load_state_dict`, a name is in use, or this replica
                has already joined the job.
        """
        objects = check_objects(state)
        for name in objects:
            self._refuse_after_join(name)
        self._engine.state.add_objects(
            {name: item for name, item in objects.items() if not self._heals(item)}
        )

    def _heals(self, item: object) -> bool:
        """Return whether `item` is this manager itself or one of its data loaders.

        These objects register their own state for transfer to joining replicas. `register_state` skips them.
        """
        used = getattr(item, "__dict__", {}).get("_runtime")
        is_ours = item is self or used is self._engine.loaders or used is self._engine.wrappers
        return is_ours and not isinstance(item, torch.nn.Module | torch.optim.Optimizer)

    def _refuse_after_join(self, name: str) -> None:
        if self._driver.joined:
            raise ConfigError(
                f"{name!r} is registered too late: this replica has already joined the job. Create "
                "loaders and schedulers and register all shared state before the first step, and before "
                "any call to join() or average_metrics()"
            )

    def register_state_dict_fn(self, name: str, load: Load, save: Save) -> None:
        """Register two functions that transfer a piece of training state to joining replicas.

        `save` is called on a replica that has the current state. `load` receives the result on the joining
        replica. `name` identifies this piece of the state.
        """
        self._refuse_after_join(name)
        if self._driver.is_local and name != "local training":
            refuse_shared(name)
        self._engine.state.register(name, load, save)

    def save_checkpoint(self, *, wait: bool = True) -> bool:
        """Write a checkpoint to `checkpoint_dir`, and return True if the current step is now saved.

        Between two steps, the call blocks until the checkpoint is complete. If all replicas call it at the
        same step, each writes a share of the checkpoint. One replica may also call it alone, but all ranks of
        that replica must make the call. A storage error is logged, and the result is False.

        With `wait=False`, the call returns False at once, and all replicas write the checkpoint in the
        background after the next committed step. The call always behaves like this within a step, in a hook,
        and with LocalSGD or DiLoCo.

        If you call this within `epochs`, after the data loop, the checkpoint resumes with the next epoch.
        If the rest of the epoch then changes a scheduler or a dict in `state`, or if the script has left the
        data loop with `break`, ftkit writes the checkpoint again when the epoch has ended.

        **Saving at an exit.** ftkit also writes a checkpoint after `sys.exit` with the code 0, 75 or 143.
        Outside of `with manager:` or a `Trainer`, it may not see the code, and saves after any `sys.exit`.

        **The directory.** A job deletes only its own earlier checkpoints, and those of the runs from which it
        has resumed. After a kill, the next start may watch the directory for five seconds, to confirm that no
        other job uses it.

        **Memory.** ftkit copies the state to host memory before it writes, and keeps that memory for the next
        checkpoint. The kernel can reclaim it, except for the pinned memory that GPU tensors need.

        Raises:
            ConfigError: `checkpoint_dir` is not set.
        """
        self._loops.note_save()
        return self._engine.save_checkpoint(wait=wait)

    def state_dict(self) -> dict[str, int]:
        """Return the quorum id and the numbers of committed steps and batches, for a checkpoint.

        Unless the batch shrinks, the result also holds the job's seed and its plan.
        """
        self._driver.finish_update()
        step = self._engine.step
        epoch = self.version.epoch
        counters = {"epoch": epoch, "step": step.current_step, "batches_committed": step.batches_committed}
        plan = self._engine.plan.save_entries()
        takes_over = step.passes.planned.save_entries() if plan else {}
        return {**counters, **step.passes.planned.seed.state_dict(), **plan, **takes_over}

    def load_state_dict(self, state: Mapping[str, int]) -> None:
        """Resume from the counters in a checkpoint; call this before the first step."""
        if self._driver.joined:
            raise FtkitError(
                "this replica has already joined the job; load the manager's state before the first step"
            )
        state = migrations.MANAGER.read(state)
        version = Version(int(state.get("epoch", 0)), int(state["step"]))
        self._engine.step.resume(version, int(state.get("batches_committed", 0)))
        self._engine.step.passes.planned.seed.load_state_dict(state)
        self._engine.step.passes.planned.load_entries(state)
        self._engine.plan.load_entries(state)

    # -- hooks -------------------------------------------------------------------------------------

    def on_commit(self, fn: Hook) -> None:
        """Call `fn()` or `fn(step)` after each committed update, for example to write logs.

        Do not change replicated state in `fn`. If `fn` has a required parameter, it receives
        `current_step()`. `on_abort`, `on_vote` and `on_heal` pass the step number in the same way.
        """
        self._driver.add_hook(Feature.on_commit, fn)

    def on_abort(self, fn: Hook) -> None:
        """Call `fn()` or `fn(step)` each time a step fails and is discarded."""
        self._driver.add_hook(Feature.on_abort, fn)

    def on_vote(self, fn: Hook) -> None:
        """Call `fn()` or `fn(step)` in each step, just before the replicas agree on whether it succeeded.

        If `fn` raises an exception, this replica does not take part in that agreement.
        """
        self._driver.add_hook(Feature.on_vote, fn)

    def on_heal(self, fn: Hook) -> None:
        """Call `fn()` or `fn(step)` after this replica has received its peers' state.

        The call happens before the next step. It also happens at the start of a job, when the first replica
        sends its state to all other replicas.
        """
        self._driver.add_hook(Feature.on_heal, fn)

    def on_event(self, fn: Callable[[TimelineEvent], None]) -> None:
        """Call `fn` with each `TimelineEvent`.

        Examples of events are a new quorum, an abort, a state transfer, and the first commit in a quorum.
        """
        self._engine.timeline.subscribers.append(fn)

    # -- shutdown ----------------------------------------------------------------------------------

    def shutdown(self) -> None:
        """Leave the job gracefully and free all resources.

        This method is idempotent, and is called at the end of a `with` block.

        The replica that writes checkpoints also records that training has finished, provided that no
        exception is being handled. If a replica with the same `run_id` restarts later, it sees that record
        and exits instead of training again.

        Reaching the end of the script has the same effect as this call. `sys.exit()` has that effect only
        after a loop over `epochs`, `steps` or an `ftkit.DataLoader` has ended.

        A restarted replica ignores the record if its script has itself loaded a checkpoint of a later step. A
        replica that was started by hand also ignores it if its script has loaded a checkpoint of the final
        step.

        **Failures after the loop.** If the writer fails after its loop, its restart runs that code again with
        the final state. Under ftkit's launchers, up to two peers therefore wait in this method until the
        writer has called it too. In a job with a single replica, ftkit knows that the loop had ended only in
        these cases:

        * A loop over `epochs`, `steps` or an `ftkit.DataLoader` has run to its end.
        * The script has left `epochs` or `steps` with `break`, and has then called `is_checkpoint_writer()`.

        After any other loop, call this method before you save. Otherwise a failed save makes the restarted
        replica repeat the training.

        **Replicas that finish at different times.** Suppose that a peer has finished, while this replica's
        loop has steps left. If this replica has trained without interruption for at least as long as that
        peer, it continues. Otherwise its loop is probably behind because it has rejoined, for example within
        an inner loop. ftkit then discards its extra steps, and raises `AlreadyFinished` after
        `3 * max_retries` of them. `with Manager(...)` suppresses that exception. With DiLoCo and LocalSGD,
        each replica decides for itself how long it trains.
        """
        self._engine.shutdown()

    def __enter__(self) -> Manager:
        """Enter the context.

        A script may train several times, with one `with` block each time. If the peers have already moved on
        to a later block, the body of this block is skipped.

        The replica then loads the final checkpoint of the skipped block. Without `checkpoint_dir`, and in
        local training, the skipped model raises `JobMismatch` in its forward pass, until it gets weights or
        becomes part of a later training's state.
        """
        self._engine.bootstrap.may_skip_training = True
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        """Shut down the manager.

        If the peers have already moved on to a later training run, suppress the resulting exception. The
        script then continues after the `with` block.

        Raises:
            GroupOver: the script failed because another rank of this replica has exited.
        """
        self.shutdown()
        if isinstance(error, Exception) and isinstance(self._engine.mailbox.fatal, GroupOver):
            raise self._engine.mailbox.fatal from None  # It is the cause of the errors from the collectives.
        return isinstance(error, Overtaken) or self._engine.has_reached_end(error)


_engines: weakref.WeakSet[Engine] = weakref.WeakSet()


def shut_down_all() -> None:
    """Shut down the managers that the script has left open, for a host that runs no exit handlers."""
    for engine in [*_engines]:
        engine.shutdown()


def _follow_loops(engine: Engine) -> Loops:
    """Connect the script's loops to the runtime. They hear of a step before any checkpoint does."""
    lone_exit = LoneExit(engine.state, engine.copy_ahead, engine.confirm_end)
    engine.opened.callback(lone_exit.close)
    parts = engine.script, engine.driver, engine.step, engine.state, engine.writer
    loops = Loops(
        *parts,
        engine.loaders.has_loader,
        engine.watch,
        engine.end_loop,
        engine.save_after_epoch,
        engine.load_again,
        lone_exit,
        engine.random_streams,
        engine.survivors,
        engine.meter,
    )
    engine.step.quorums.features.add(loops, after=engine.meter)
    return loops


def wrapper_interface(manager: Manager) -> WrapperInterface:
    """Return the interface through which model and optimizer wrappers take part in a manager's steps."""
    return manager._engine.wrappers


def loader_interface(manager: Manager) -> LoaderInterface:
    """Return the interface through which data loaders take part in a manager's steps."""
    return manager._engine.loaders


def adapter_interface(manager: Manager) -> AdapterInterface:
    """Return the interface through which the frameworks' adapters take part in a manager's steps."""
    return manager._engine.adapters


def passes_of(manager: Manager) -> Passes:
    """Return the record in which wrappers, loaders and adapters tell each other of batches and passes."""
    return manager._engine.step.passes


def refusals_of(manager: Manager) -> Refusals:
    """Return the object through which a check stops the job."""
    return manager._engine.step.refusals


def state_of(manager: Manager) -> StateRegistry:
    """Return the registry of the state that heals and checkpoints carry."""
    return manager._engine.state


def loops_of(manager: Manager) -> Loops:
    """Return the position of a manager's script in its loops."""
    return manager._loops


def holds_shards(manager: Manager) -> bool:
    """Return whether this replica has several ranks that each hold only a part of the model."""
    return adapter_interface(manager).copies < manager.settings.group_world_size


def trains_locally(manager: Manager) -> bool:
    """Return whether DiLoCo or LocalSGD runs the steps, so that the script has no collectives."""
    return manager._engine.driver.is_local


def is_main_process(manager: Manager, *, has_rank_zero: bool) -> bool:
    """Return whether a framework's script should log and save in this process.

    Before the join, the framework's rank is only an estimate from the replica's name. It counts for a restart
    for which the job waits, so that the first replica creates its loggers again, as it does under torchrun.
    If the job trains on, another replica is the writer, and may be using the files that a setup replaces.
    """
    driver = manager._driver
    planned = passes_of(manager).planned
    is_known = driver.joined or driver.closed or manager.settings.group_rank
    if is_known or (manager._meet().is_late and not (planned.shrinks or planned.takes_over)):
        is_main = has_rank_zero and not manager._standing.is_left_out()
        if not is_main:
            manager._engine.succession.note_answer(succeeds=False)
        return is_main
    return manager.is_checkpoint_writer()


def note_final_hooks(manager: Manager) -> None:
    """Record that a Trainer has run the script's last hooks, in which only the writer may have saved."""
    manager._engine.succession.note_answer(succeeds=False)


def share_in_setup(manager: Manager, value: bytes) -> bytes:
    """Before the join, return the value that the writer has passed in the same call, or b"" if none has."""
    return manager._meet(value=value).value


def keep_group(manager: Manager) -> None:
    """Keep the manager's default gloo process group, even if the gradients are on a GPU."""
    manager._engine.keep_group()


def allow_other_group(manager: Manager) -> None:
    """Let LocalSGD and DiLoCo replace a process group that cannot send tensors in host memory."""
    manager._engine.replaces_device_group = True


def restricted(manager: Manager, timeout_s: float | None, *, admits: bool) -> AbstractContextManager[None]:
    """Return a context in which a step begins with another `quorum_timeout`, or admits no joiner."""
    return manager._engine.step.quorums.restricted(timeout_s, admits=admits)


def wait_for_group(manager: Manager) -> None:
    """Wait until the manager's process group has formed, or the quorum has failed."""
    manager._engine.step.wait_for_group()


def register_with_job(manager: Manager) -> None:
    """Register this replica in etcd, without asking for a quorum."""
    manager._driver.join_job()


def train_locally(manager: Manager, allocator: object) -> Peers:
    """Switch a manager to LocalSGD or DiLoCo, and return the interface for their background thread."""
    return manager._engine.train_locally(allocator)


def undo_at_shutdown(manager: Manager, undo: Callable[[], object]) -> None:
    """End a change to the whole process when the manager shuts down, and in each forked child."""
    undo_later(manager._engine.opened, undo)
