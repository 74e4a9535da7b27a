"""Drive Lightning's Trainer by ftkit's steps.

Lightning's loop counts a batch as done, whatever has become of it. So a step that was not committed is
repeated in here, within Lightning's own call to the optimizer, and its loop sees committed steps only. Who
joins takes over the place of the others in Lightning's loops before its first epoch begins.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Any

import torch
from torch.distributed.device_mesh import DeviceMesh

from ftkit.algorithms.gather import all_gather
from ftkit.algorithms.hsdp import replicate
from ftkit.algorithms.optimizer import Optimizer
from ftkit.algorithms.optimizer_state import ScheduleBefore
from ftkit.algorithms.replica import Replica
from ftkit.errors import ConfigError
from ftkit.frameworks.batches import Batches, DealtBatches, deal
from ftkit.frameworks.numbers import average_statistics, gather, reduce
from ftkit.frameworks.prepared import place_of, place_to_save, refuse_ranks
from ftkit.lightning import past
from ftkit.lightning.metrics import SharedMetrics
from ftkit.lightning.place import begin_versions, refuse_finders, tell_rank, warn_of_idle
from ftkit.lightning.progress import set_num_batches
from ftkit.lightning.state import SharedState, load_place, save_place
from ftkit.manager import Manager, engine_of

if TYPE_CHECKING:
    Base: Any
else:
    Base = object  # the next one in the order of bases is Lightning's SingleDeviceStrategy


class _NotCommitted(Exception):
    """Ends an optimizer's step before it changes anything."""


class ReplicaStrategy(Base):  # type: ignore[misc]  # see above
    """What ftkit adds to Lightning's strategy for one device."""

    _stop: type[Exception]
    """Lightning's own exception that ends a fit as if nothing were left to do."""
    shards = False
    """Whether a replica has several processes, over which the model is split."""
    _mesh: DeviceMesh | None = None
    """Those processes."""

    def __init__(
        self,
        *,
        accelerator: Any = None,
        checkpoint_io: Any = None,
        precision_plugin: Any = None,
        **settings: Any,
    ) -> None:
        """Keep the manager's settings; it is made when a fit begins."""
        super().__init__(
            accelerator=accelerator, checkpoint_io=checkpoint_io, precision_plugin=precision_plugin
        )
        self.parallel_devices: list[torch.device] | None = None
        """Set by the Trainer; one process is one replica, on the first of them."""
        self.manager: Manager | None = None
        self._settings = settings
        self._replica: Replica | None = None
        self._metrics: SharedMetrics | None = None
        self.states: list[Optimizer] = []
        """Each optimizer as ftkit saves and loads it."""
        self._batches: list[Batches] = []
        self._resumed: Mapping[str, Any] = {}
        """What a checkpoint says of the manager and the data."""
        self._calls: list[tuple[Any, ...]] = []
        """The arguments of `training_step` since the last committed step."""
        self.joined = self._has_trained = self._accumulates = self._repeats = False
        self._shared = SharedState(self)
        self._substitute: list[Any] = []
        """The batch that is trained on instead of the one that Lightning holds."""
        self._failed: list[ScheduleBefore] = []
        """With manual optimization: the schedules as they were when a step failed."""
        self._on_sigterm: Any = None

    # -- one fit -------------------------------------------------------------------------------------

    def _configure_launcher(self) -> None:
        self._launcher = past.Launcher(self._leave_out, self._stop)

    def _leave_out(self, state: Any) -> None:
        """The others have ended this fit: know what they know, and write nothing."""
        self.global_rank, self.world_size = 1, 2
        tell_rank(self.global_rank)
        if state is not None:
            load_place(self._trainer, state, begun=0)

    @property
    def root_device(self) -> torch.device:
        """The device of this replica."""
        return self.parallel_devices[0] if self.parallel_devices else torch.device("cpu")

    @property
    def is_distributed(self) -> bool:
        """Whether `sync_dist=True` means anything."""
        return True

    @property
    def is_global_zero(self) -> bool:
        """Whether this replica writes logs and checkpoints."""
        return bool(self.global_rank == 0)

    @property
    def _trainer(self) -> Any:
        return self.lightning_module.trainer

    def setup_environment(self) -> None:
        """Make the manager: data loaders ask for it, and the job is joined with the first batch."""
        super().setup_environment()
        # Training data is dealt out by ftkit, and each replica evaluates on all of the other.
        self._trainer._accelerator_connector.use_distributed_sampler = False
        if self._trainer.state.fn != "fit":
            return
        refuse_finders(self._trainer.callbacks)
        if getattr(self._trainer, "_val_check_time_interval", None) is not None:
            raise ConfigError("replicas have clocks of their own: give val_check_interval in batches")
        if not self.shards:
            warn_of_idle(self.parallel_devices)
        before = None if self.manager is None else self.manager.state_dict()
        self.joined, self._batches, self._resumed = False, [], {}
        self._shared = SharedState(self)
        found = signal.getsignal(signal.SIGTERM)
        settings = {**self._settings, "user_data": past.ended() | self._settings.get("user_data", {})}
        self.manager = manager = Manager(
            load_state_dict=self._shared.load, state_dict=self._shared.save, **settings
        )
        manager.__enter__()  # a fit that the others have ended is left out
        if not self.shards:
            refuse_ranks(manager)
        if before is not None:
            manager.load_state_dict(before)
        self._on_sigterm = signal.getsignal(signal.SIGTERM)
        if self._on_sigterm is not found:  # Lightning is about to note what it puts back after the fit
            signal.signal(signal.SIGTERM, found)
        self._take_place()

    def _take_place(self) -> None:
        assert self.manager is not None, "a fit is under way"
        wrote = self.is_global_zero
        self.global_rank, self.world_size = place_of(self.manager)
        if self._shared.is_behind or engine_of(self.manager).is_left_out():
            self.global_rank = max(1, self.global_rank)  # what it would write is of an epoch long past
        tell_rank(self.global_rank)
        if self.is_global_zero and not wrote:
            begin_versions(self._trainer.loggers)

    def setup(self, trainer: Any) -> None:
        """Average the model's gradients from now on, and let its optimizers be healed."""
        super().setup(trainer)
        manager = self.manager
        if trainer.state.fn != "fit" or manager is None:
            return
        self.states = [Optimizer(manager, o, name=f"optimizer{i}") for i, o in enumerate(self.optimizers)]
        self._replica = replicate(manager, self.lightning_module)
        if not self.shards:
            self._metrics = SharedMetrics(
                self.lightning_module,
                lambda: self._reachable is not None and trainer.training,
                lambda tensor, group=None: gather(manager, tensor),
            )

    def on_train_start(self) -> None:
        """Join the job, so that what begins with an epoch begins with that of the others."""
        super().on_train_start()
        if callable(self._on_sigterm):  # Lightning would end training without telling the others
            signal.signal(signal.SIGTERM, self._on_sigterm)
        if self.manager is not None:
            self.manager.join()

    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the model's own, on the same model on all replicas: callbacks may have put another in place."""
        manager = self._reachable
        if self._has_trained and manager is not None:
            self._has_trained = False
            average_statistics(manager, self.lightning_module)
        return super().validation_step(*args, **kwargs)

    def on_train_end(self) -> None:
        """Wait for the replica that writes: the others may load its best checkpoint next."""
        super().on_train_end()
        if self._reachable is not None:
            self._reachable.average_metrics({"written": 1.0})
            self._take_place()  # the one that writes may have died since the last step
        past.fits.append(save_place(self._trainer, begun=0))

    def teardown(self) -> None:
        """Leave the job."""
        replica, self._replica = self._replica, None
        if replica is not None:
            replica.remove()
        if self._metrics is not None:
            self._metrics.end()
            self._metrics = None
        if self.manager is not None:
            self.manager.shutdown()
        self.joined = False
        module = self.lightning_module
        if self.shards:  # Lightning would move it to the CPU, which what FSDP2 has sharded refuses
            self._lightning_module = None
        super().teardown()
        self._lightning_module = module

    # -- data ----------------------------------------------------------------------------------------

    def process_dataloader(self, dataloader: Any) -> Any:
        """Deal out the training data; each replica evaluates on all of the other."""
        trainer = self._trainer
        if trainer.state.fn != "fit" or not trainer.training or self.manager is None:
            return dataloader
        if self._batches or trainer.overfit_batches:
            raise ConfigError(
                "FtkitStrategy deals out the samples of one training DataLoader, once in a pass: it supports "
                "neither several of them, nor reload_dataloaders_every_n_epochs, nor overfit_batches"
            )
        whole = trainer.limit_train_batches == 1.0 and trainer.fit_loop.max_epochs not in (None, -1)
        batches = deal(
            self.manager,
            dataloader,
            self._follow,
            epochs=trainer.fit_loop.max_epochs if whole else None,
            name="data0",
            reads_ahead=True,
        )
        places = self._resumed.get("data", ())
        if isinstance(batches, DealtBatches) and places:
            batches.load_state_dict(places[0])
        self._batches.append(batches)
        return batches

    def _follow(self, remaining: int | None) -> None:
        """A batch was drawn, so a step has begun: know who is there, and how long this epoch will be."""
        manager, trainer = self.manager, self._trainer
        assert manager is not None, "it has begun the step"
        self.joined = True
        self._shared.follow()
        self._take_place()
        if remaining is not None:
            set_num_batches(trainer, remaining, len(self._batches[0]), begun=self._repeats)

    # -- a step --------------------------------------------------------------------------------------

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the model's own, on a batch that was dealt anew if the step is repeated."""
        if self._substitute:
            args = (self._substitute.pop(0), *args[1:])
        self._calls.append(args)
        self._has_trained = True
        output = super().training_step(*args, **kwargs)
        if not self.lightning_module.automatic_optimization:
            self._calls.clear()  # who joins with the next batch has begun as few as this replica
        while self._failed:
            self._failed.pop().restore()
        return output

    def backward(self, closure_loss: torch.Tensor, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        """Average the gradients with this pass, unless others of the same step follow."""
        with self._accumulating():
            return super().backward(closure_loss, optimizer, *args, **kwargs)

    @contextmanager
    def _accumulating(self) -> Iterator[None]:
        if self._replica is None or not self._accumulates:
            yield
        else:
            with self._replica.no_sync():
                yield

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """In automatic optimization, only the backward pass within `optimizer_step` is the last one."""
        super().on_train_batch_start(batch, batch_idx)
        self._accumulates = self.lightning_module.automatic_optimization
        if self._accumulates and not self._calls and batch_idx % self._trainer.accumulate_grad_batches:
            self.optimizers[0].zero_grad()  # after a short step that was repeated, Lightning does not do so

    def optimizer_step(
        self, optimizer: Any, closure: Callable[[], Any], model: Any = None, **kwargs: Any
    ) -> Any:
        """Vote between the last backward pass and the update; repeat the step until all have committed it."""
        manager = self.manager
        assert manager is not None, "a fit is under way"

        def vote() -> Any:
            loss = closure()
            engine_of(manager).passes.turns.take(optimizer)
            if not manager.should_commit():
                raise _NotCommitted
            return loss

        automatic = self.lightning_module.automatic_optimization
        while True:
            self._accumulates = False
            try:
                output = super().optimizer_step(optimizer, vote, model, **kwargs)
            except _NotCommitted:
                if not automatic:
                    self._discount(optimizer)
                    return None
                self._begin_again(optimizer)
            except BaseException as error:
                manager.finish_step(error)
                raise
            else:
                manager.finish_step()
                if automatic:
                    self._calls.clear()
                return output

    def _discount(self, optimizer: Any) -> None:
        """With manual optimization the same samples come with the next batch: this step was none.

        The script is about to step the schedules all the same.
        """
        schedules = [config.scheduler for config in self.lr_scheduler_configs]
        self._failed += [ScheduleBefore(s) for s in schedules if s.optimizer is optimizer]
        steps = self._trainer.fit_loop.epoch_loop.manual_optimization.optim_step_progress
        for counts in (steps.total, steps.current):
            counts.ready -= 1
            counts.completed -= 1  # Lightning is about to add one

    def _begin_again(self, optimizer: Any) -> None:
        """Begin the step anew with those who are there now, and repeat all of its passes but the last."""
        assert self.manager is not None, "it has voted"
        calls = list(self._calls)
        self.manager.start_step()
        self._shared.follow()
        if all(isinstance(batches, DealtBatches) for batches in self._batches):
            self._repeats = True
            calls = [(self._draw(), *call[1:]) for call in calls]
            self._repeats = False
        optimizer.zero_grad()
        self._calls.clear()
        self._accumulates = True
        module = self.lightning_module
        running, module._current_fx_name = module._current_fx_name, "training_step"  # where it logs from
        for call in calls[:-1]:
            output = self.training_step(*call)
            loss = output["loss"] if isinstance(output, Mapping) else output
            self.backward(loss / self._trainer.accumulate_grad_batches, optimizer)
        module._current_fx_name = running
        self._substitute = [calls[-1][0]]

    def _draw(self) -> Any:
        from lightning_utilities.core.apply_func import apply_to_collection

        module = self.lightning_module
        batch = apply_to_collection(self._trainer.train_dataloader, DealtBatches, next)
        batch = module._on_before_batch_transfer(self.precision_plugin.convert_input(batch), dataloader_idx=0)
        return self.batch_to_device(batch, dataloader_idx=0)

    # -- checkpoints -----------------------------------------------------------------------------------

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """Write a checkpoint, on one replica, with the place in the job and in the data."""
        if self.manager is not None:
            is_old = self._shared.is_behind or engine_of(self.manager).is_left_out()
            if self._reachable is not None or is_old:
                self._take_place()  # the writer may have died
            if not is_old:
                self.global_rank = place_to_save(self.manager)
            dealt = [batches.state_dict() for batches in self._batches if isinstance(batches, DealtBatches)]
            checkpoint["ftkit"] = {"manager": self.manager.state_dict(), "data": dealt}
        with nullcontext() if self._metrics is None else self._metrics.ended():
            super().save_checkpoint(checkpoint, filepath, storage_options)

    def load_checkpoint(self, checkpoint_path: Any, weights_only: bool | None = None) -> dict[str, Any]:
        """Read a checkpoint, and go on in the job and the data where it was written."""
        checkpoint: dict[str, Any] = super().load_checkpoint(checkpoint_path, weights_only=weights_only)
        if self._trainer.state.fn == "fit" and self.manager is not None and "ftkit" in checkpoint:
            self._resumed = checkpoint["ftkit"]
            self.manager.load_state_dict(self._resumed["manager"])
        return checkpoint

    # -- what replicas tell each other -----------------------------------------------------------------

    @property
    def num_begun(self) -> int:
        """How many batches of the running step have begun."""
        return len(self._calls)

    @property
    def _reachable(self) -> Manager | None:
        """The manager, if the others are at the same place as this replica, and so can be asked."""
        if (
            self.manager is None
            or not self.joined
            or self._shared.is_behind
            or engine_of(self.manager).is_left_out()
        ):
            return None
        return None if self._trainer.sanity_checking or self._trainer.interrupted else self.manager

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """Reduce numbers over the replicas. All of them evaluate on the same data: then it is a mean."""
        manager, trains = self._reachable, self._trainer.training
        if manager is None or not isinstance(tensor, torch.Tensor):
            return tensor
        if not (trains or tensor.is_floating_point()):
            return tensor  # a length, say, which Lightning looks up once: those who were there before do not
        return reduce(manager, tensor, str(reduce_op) if trains else "mean")

    def all_gather(self, tensor: torch.Tensor, group: Any = None, sync_grads: bool = False) -> torch.Tensor:
        """Return the tensors of all replicas within a training step; elsewhere all have the same data."""
        if self.manager is None or not self._calls:
            return tensor
        own = (tensor if sync_grads else tensor.detach())[None]
        return all_gather(self.manager, own, mesh=self._mesh).rows

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Decide as the replica that writes does, such as whether the time is up; all else is alike."""
        if isinstance(obj, bool) and self.joined:
            if self._calls and self.lightning_module.automatic_optimization:
                raise ConfigError(
                    "with accumulate_grad_batches, replicas that join in the middle of a step cannot agree "
                    'on the time after each batch: give Timer(interval="epoch") instead of max_time, and '
                    "every_n_train_steps instead of train_time_interval"
                )
            return self.reduce_boolean_decision(obj and self.is_global_zero, all=False)
        return obj

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        """Decide alike on all replicas."""
        manager = self._reachable
        if manager is None:
            return decision
        share = float(reduce(manager, torch.tensor(float(decision)), "mean"))
        return share == 1.0 if all else share > 0.0
