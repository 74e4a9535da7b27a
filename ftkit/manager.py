"""Offer training scripts the public API of one rank; `ftkit.runtime.engine` does the work.

manager = Manager(state={"model": model, "optimizer": optimizer}, min_replicas=2)
model = DistributedDataParallel(manager, model)
optimizer = Optimizer(manager, optimizer)
"""

from __future__ import annotations

import hashlib
import random
import sys
from collections.abc import Callable, Mapping
from types import TracebackType
from typing import TYPE_CHECKING

import torch

from ftkit.compat.manager import DeprecatedManagerNames
from ftkit.config import Settings
from ftkit.core.model import Version
from ftkit.errors import (
    ConfigError,
    FtkitError,
    GroupOver,
    Overtaken,
)
from ftkit.groups.base import ProcessGroup
from ftkit.groups.quantized import Quantize, codec_of
from ftkit.runtime.collectives import Collective
from ftkit.runtime.engine import Engine
from ftkit.runtime.exit_code import install_exit_code
from ftkit.runtime.hooks import Hook
from ftkit.runtime.objects import Stateful, check_objects
from ftkit.runtime.state import Load, Save
from ftkit.runtime.telemetry import TimelineEvent
from transport import Transport

if TYPE_CHECKING:
    from typing_extensions import Unpack  # in `typing` from Python 3.11 on

    from ftkit.config.arguments import SettingArguments


class Manager(DeprecatedManagerNames):
    """One rank of one replica group in a fault tolerant job.

    Args:
        pg: the process group that carries the gradients; by default NCCL if the model is on a GPU, else gloo.
        load_state_dict: receives the state that `state_dict` returned at a healthy peer. Both are called at a
            step boundary, on the training thread, and may use the group's own collectives. With local
            training they are for what a script keeps beside the model: a joiner receives it from one member.
        state_dict: returns the live state, without copying: nested dicts and lists of tensors and numbers.
        state: the objects that a joining replica receives from its peers, by name: any objects with
            `state_dict` and `load_state_dict`. It replaces the two callbacks. See `register_state`.
        min_replicas: fewest replica groups that may commit a step; `min_replica_size` is a synonym.
        transport: how the live state travels: "http" (the default), "pg" (over the process group),
            or an object of your own.
        user_data: a few strings that the other members can read.
        handle_sigterm: leave in order at the next step boundary when SIGTERM arrives.
        settings: any setting of `ftkit.config.Settings` by its name: `etcd`, `job`, `replica_id` …

    Raises:
        ConfigError: settings that are wrong or contradict each other.
    """

    def __init__(
        self,
        pg: ProcessGroup | None = None,
        load_state_dict: Load | None = None,
        state_dict: Save | None = None,
        min_replicas: int | None = None,
        *,
        state: Mapping[str, Stateful] | None = None,
        min_replica_size: int | None = None,
        transport: Transport | str | None = None,
        user_data: Mapping[str, str] | None = None,
        handle_sigterm: bool = True,
        **settings: Unpack[SettingArguments],
    ) -> None:
        """Check the settings and start the keeper; the job is joined at the first step."""
        install_exit_code()
        least = min_replicas if min_replicas is not None else min_replica_size
        chosen = transport if isinstance(transport, str) else None
        self.settings = Settings.resolve(None, min_replicas=least, transport=chosen, **settings)
        if (load_state_dict is None) != (state_dict is None):
            raise FtkitError("give both `state_dict` and `load_state_dict`, or neither")
        if state is not None and state_dict is not None:
            raise ConfigError("pass either `state` or `state_dict` and `load_state_dict`, not both")
        if isinstance(pg, Mapping):
            raise ConfigError("the first argument is a process group; write Manager(state={...})")
        if state_dict is not None and not (callable(state_dict) and callable(load_state_dict)):
            raise ConfigError("`state_dict` and `load_state_dict` must be functions; pass objects as `state`")
        objects = {} if state is None else check_objects(state)
        self.replica_id = self.settings.replica_id
        """The name of this replica group."""
        own = None if isinstance(transport, str) else transport
        self._engine = Engine(self.settings, pg, own, dict(user_data or {}))
        if state_dict is not None and load_state_dict is not None:
            self._engine.state.register("user", load_state_dict, state_dict)
        self._engine.add_objects(objects)
        if handle_sigterm:
            self._engine.handle_sigterm()

    # -- the step ----------------------------------------------------------------------------------

    def start_step(self) -> int:
        """Begin a step: be in a quorum, and healed. Costs nothing while nothing changes; idempotent.

        Returns how many steps were committed before it: the same on all replicas, also on one that has just
        been healed. Set by it what depends on the step, not by a `current_step()` that was read before.

        Raises:
            Left: this group was drained or got SIGTERM; a SystemExit with code 0.
            QuorumTimeout: no quorum formed within `quorum_timeout`.
            StepFailed: the step failed more than `max_retries` times in a row.
            StateDiffers: this replica's state differed from the others' twice in a row.
            FtkitError: the job refuses this member.
        """
        return self._engine.start_step()

    def join(self) -> None:
        """Be in a quorum, and healed, without beginning a step; idempotent. Raises like `start_step`."""
        self._engine.join()

    start_quorum = start_step

    def allreduce(
        self, tensor: torch.Tensor, should_quantize: Quantize = False, *, average: bool = True
    ) -> Collective:
        """Average (or sum) a tensor over the contributors, in place and in the background.

        `should_quantize`: send it as 8-bit integers (True or "int8"), or as "int4".
        Returns a work with `wait()` and `get_future()`. After the first error of a step it does nothing and
        never raises: the vote will fail, and the step is repeated. On a GPU waiting stops the device only.

        Raises:
            ConfigError: the tensor is in host memory, and the gradients travel over NCCL.
        """
        self._engine.need_step()
        group = self._engine.connections.data
        if not (tensor.is_cuda or group.takes_host_tensors):
            raise ConfigError(
                f"{type(group).__name__} reduces what is on a GPU only: move the tensor "
                "there, or give the manager a `pg=ProcessGroupGloo()`"
            )
        self._engine.step.passes.note_averaged(tensor.numel() * average)
        collectives, codec = self._engine.step.collectives, codec_of(should_quantize)
        return collectives.reduce(Collective(collectives, tensor, average=average, codec=codec))

    def average_metrics(
        self, metrics: Mapping[str, float | torch.Tensor], *, weight: float = 1.0, by_all_ranks: bool = False
    ) -> dict[str, float]:
        """Average a few numbers over the replicas, in a step or between two; the answer is the same on all.

        All replicas call it at the same place, with the same names. `weight` is how much those of this one
        count, such as the number of samples behind them; without any the averages are NaN. Before the first
        step this joins the job.

        If a member is lost between two steps, the others average without it. Within a step they get their own
        numbers back, and repeat it. Groups of several ranks get their own back between steps, too, unless all
        ranks of each group call this, and say so by `by_all_ranks`.
        """
        self._engine.refuse_in_local_training()
        self._engine.finish_update()
        if not self.quorum_id:
            self.join()
        own = {n: float(v.detach() if isinstance(v, torch.Tensor) else v) for n, v in metrics.items()}
        by_all_ranks, before = by_all_ranks or self.settings.group_world_size == 1, self.quorum_id
        averages = self._engine.step.average(own, weight, by_all_ranks=by_all_ranks)
        if self.quorum_id != before:  # others are lost, perhaps the one that was to save this step
            self._engine.saves = self._engine.committed and self.participating_rank() == 0
        return averages

    def set_weight(self, w: float) -> None:
        """Let this replica enter the step's averages with weight `w`; all must call it, before backward.

        Raises:
            FtkitError: `w` is negative or not finite, or all weights are zero.
        """
        self.start_step()
        self._engine.step.set_weight(w)

    def should_commit(self) -> bool:
        """Vote: True on every member of the quorum, or on none. The update is due after a True."""
        return self._engine.should_commit()

    def finish_step(self, error: BaseException | None = None) -> None:
        """Say that the update was applied, or failed half way: then this member heals.

        Called by `ftkit.Optimizer`. Without it the next `start_step` takes the update for applied.
        """
        self._engine.finish_step(error)

    def report_error(self, e: Exception, *, at_once: bool = True) -> None:
        """Make this step's vote fail: all repeat it. `at_once`: they do not wait for the rest of it."""
        self._engine.step.report_error(e, at_once=at_once)

    def errored(self) -> Exception | None:
        """Return the first error of this step, if any."""
        return self._engine.errored()

    # -- what a script may ask ---------------------------------------------------------------------

    def current_step(self) -> int:
        """Return how many steps have been committed; with local training, how many rounds are merged."""
        return self._engine.current_step()

    def batches_committed(self) -> int:
        """Return how many batches went into the committed steps: one per contributor and step."""
        return self._engine.step.batches_committed

    @property
    def quorum_id(self) -> int:
        """The id of the running step's quorum, 0 before the first."""
        return self._engine.quorum_id

    @property
    def epoch(self) -> int:
        """The older name of `quorum_id`; it does not count passes over the data."""
        return self.quorum_id

    @property
    def version(self) -> Version:
        """The version of the live state: the quorum of its last commit, and the step."""
        return self._engine.step.rank.version

    def members(self) -> tuple[str, ...]:
        """Return the names of the replica groups in the running step, in the order of their ranks.

        Raises:
            FtkitError: this one is in no quorum yet; so do `num_participants` and `participating_rank`.
        """
        self._engine.need_quorum()
        return self._engine.step.quorums.members()

    def num_participants(self) -> int:
        """Return how many replica groups contribute to the running step."""
        self._engine.need_quorum()
        return self._engine.step.num_replicas()

    def planned_replicas(self) -> int:
        """Return the number of replica groups for which to size epochs and schedules.

        It follows from the setting `expected_replicas`, is the same on all members, and does not change when
        replicas join or leave. It is available before the first step.
        """
        return self._engine.bootstrap.planned_replicas()

    def participating_rank(self) -> int:
        """Return this group's place among them."""
        return self._engine.participating_rank()

    def is_participating(self) -> bool:
        """Say whether this group contributes: it does in every quorum it is in, since it heals at once."""
        return self._engine.step.rank.plan is not None

    def is_checkpoint_writer(self) -> bool:
        """Say whether this rank is the one that should write checkpoints: one in each quorum."""
        self._engine.finish_update()
        return self.settings.group_rank == 0 and self._engine.saves and not self._engine.is_left_out()

    def is_checkpoint_group(self) -> bool:
        """Say whether this group is the one that should write checkpoints, all of its ranks together.

        It holds from a committed step to the next `zero_grad`, and is the same on all of them.
        """
        self._engine.finish_update()
        # Several ranks would hear of that one after the other, and have to write a checkpoint together.
        return self._engine.saves and (self.settings.group_world_size > 1 or not self._engine.is_left_out())

    def seed(self, base: int) -> int:
        """Seed torch, `random` and, if it is loaded, numpy, so that each rank of each group draws its own.

        The numbers follow from `base`, the `replica_id` and the rank in its group alone: equal in each run,
        whoever else is there. Call it after the model has been built, and in a replica that starts again give
        another `base`, or it draws the same numbers once more: `manager.seed(base + manager.start_step())`.
        What must be equal on all replicas gets a generator of its own. Returns the seed.
        """
        name = f"{base}/{self.settings.group_rank}/{self.replica_id}".encode()
        seed = int.from_bytes(hashlib.blake2b(name, digest_size=8).digest(), "big") >> 1
        torch.manual_seed(seed)
        random.seed(seed)
        numpy = sys.modules.get("numpy")
        if numpy is not None:
            numpy.random.seed(seed % 2**32)
        return seed

    # -- state -------------------------------------------------------------------------------------

    def register_state(self, state: Mapping[str, Stateful]) -> None:
        """Add named objects to the replicated state, like `Manager(state=...)`, before the first step.

        Replicas compare the parameters of the modules and the state of the optimizers among the objects.
        ftkit's own wrappers may be passed in place of what they wrap. A `DataLoader` of this manager is
        always healed, whether or not it is passed.

        Raises:
            ConfigError: an object lacks `state_dict` or `load_state_dict`, a name is in use, or this replica
                has already joined the job.
        """
        objects = check_objects(state)
        for name in objects:
            self._refuse_after_join(name)
        self._engine.add_objects({name: item for name, item in objects.items() if not self._heals(item)})

    def _heals(self, item: object) -> bool:
        """Return whether `item` is this manager or one of its loaders, which register their own state."""
        is_ours = getattr(item, "__dict__", {}).get("_engine") is self._engine
        return is_ours and not isinstance(item, torch.nn.Module | torch.optim.Optimizer)

    def _refuse_after_join(self, name: str) -> None:
        if self._engine.joined:
            raise ConfigError(
                f"{name!r} comes too late to be healed: this replica has already joined the job, through a "
                "step, join() or average_metrics(). Create loaders and schedulers and register all shared "
                "state before that"
            )

    def register_state_dict_fn(self, name: str, load: Load, save: Save) -> None:
        """Add a part to the state that all replicas share and that a joiner receives."""
        self._refuse_after_join(name)
        if self._engine.peers is not None and name != "local training":
            self._engine.refuse_shared(name)
        self._engine.state.register(name, load, save)

    def state_dict(self) -> dict[str, int]:
        """Return what a checkpoint needs of the manager itself."""
        self._engine.finish_update()
        step = self._engine.step.current_step
        version = self._engine.step.rank.version
        return {
            "epoch": version.epoch,
            "step": step,
            "batches_committed": self._engine.step.batches_committed,
        }

    def load_state_dict(self, state: Mapping[str, int]) -> None:
        """Continue from a checkpoint; before the first step."""
        if self._engine.joined:
            raise FtkitError("load the manager's state before the first step")
        self._engine.step.rank.version = Version(int(state.get("epoch", 0)), int(state["step"]))
        self._engine.step.batches_committed = int(state.get("batches_committed", 0))

    # -- hooks -------------------------------------------------------------------------------------

    def on_commit(self, fn: Hook) -> None:
        """Call `fn()` or `fn(step)` after each committed update; for logs and queues, not for what must heal.

        Here and below `fn` is told what `current_step()` says if it has a parameter without a default.
        """
        self._engine.commits.add(fn)

    def on_abort(self, fn: Hook) -> None:
        """Call `fn()` or `fn(step)` after each vote that failed."""
        self._engine.aborts.add(fn)

    def on_vote(self, fn: Hook) -> None:
        """Call `fn()` or `fn(step)` right before each vote; what it raises ends the script without one."""
        self._engine.before_votes.add(fn)

    def on_heal(self, fn: Hook) -> None:
        """Call `fn()` or `fn(step)` when this replica has received its peers' state, before the next step.

        That is also so before the first step, where all but one take over the state of the first member.
        """
        self._engine.heals.add(fn)

    def on_event(self, fn: Callable[[TimelineEvent], None]) -> None:
        """Call `fn` with each event of the timeline: quorums, aborts, heals, first commits."""
        self._engine.timeline.subscribers.append(fn)

    # -- the end -----------------------------------------------------------------------------------

    def shutdown(self) -> None:
        """Leave the job in order and free everything; idempotent. Also the exit of the context manager.

        Unless an exception is being handled, the group that writes the checkpoints says here that training
        has finished: a replica that is started again and finds nobody any more then ends, too, instead of
        doing everything again (setting `run_id`).
        """
        self._engine.shutdown()

    def __enter__(self) -> Manager:
        """Use the manager as a context. Where the others are in a later one, the script leaves this out."""
        self._engine.bootstrap.may_be_left_out = True
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        """Shut down. If the others are in a later training of the script, go on to that.

        Raises:
            GroupOver: another rank of this group has ended, which was this script's error, too.
        """
        self.shutdown()
        if isinstance(error, Exception) and isinstance(self._engine.mailbox.fatal, GroupOver):
            raise self._engine.mailbox.fatal from None  # and not what its collectives say of that
        return isinstance(error, Overtaken) or self._engine.has_reached_end(error)


def engine_of(manager: Manager) -> Engine:
    """Return the internal object behind a manager, for ftkit's own wrappers and adapters."""
    return manager._engine
