"""Provide the Lightning strategy that joins the job for each `fit`, and saves and loads checkpoints."""

from __future__ import annotations

import signal
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from functools import partial
from typing import Any

import torch.distributed as dist

from ftkit import migrations
from ftkit.algorithms.hsdp import replicate
from ftkit.algorithms.replica import Replica
from ftkit.data.proxy import patched
from ftkit.lightning import lightning_inside as inside
from ftkit.lightning import past
from ftkit.lightning.attributes import stateful_objects
from ftkit.lightning.checkpoints import is_confirmed, make_atomic
from ftkit.lightning.collectives import StrategyCollectives
from ftkit.lightning.loaders import TrainingLoaders, plan_estimate, whole
from ftkit.lightning.metrics import SharedMetrics
from ftkit.lightning.objects import broadcast
from ftkit.lightning.options import check_converted, check_trainer
from ftkit.lightning.place import one_at_a_time, tell_rank
from ftkit.lightning.progress import reach_of
from ftkit.lightning.state import SharedState, load_place, save_place
from ftkit.lightning.steps import Steps
from ftkit.lightning.validation import Evaluated, LoopRun, run_or_replay
from ftkit.manager import Manager, adapter_interface, loops_of, state_of
from ftkit.preparation.evaluation.division import DividedPass
from ftkit.preparation.evaluation.relay import Relay, open_relay
from ftkit.preparation.evaluation.relayed import RelayedPass
from ftkit.preparation.logged import GOODPUT, REPLICAS
from ftkit.preparation.numbers import gather
from ftkit.preparation.prepared import is_sharded, place_to_save
from ftkit.preparation.trainings import settings_of_training
from ftkit.process.loader_workers import SHUTDOWN_SIGNALS
from ftkit.runtime.state.objects import check_objects
from ftkit.runtime.state.trainings import publish_results


class ReplicaStrategy(Steps, StrategyCollectives):
    """The methods that turn Lightning's `SingleDeviceStrategy` into one process of a fault tolerant job."""

    _stop: type[Exception]
    """Lightning's exception that ends a fit as if it had finished."""
    _reset_seed: Callable[[], None]
    """Lightning's function that repeats the script's `seed_everything`."""
    model: Any
    is_distributed = True
    """This makes Lightning honour `sync_dist=True`."""

    def __init__(self, *, precision_plugin: Any = None, **settings: Any) -> None:
        """Check the options; the manager is created when a fit begins."""
        super().__init__(**settings)
        self.precision_plugin = precision_plugin
        # The Trainer fills in these two attributes from `num_nodes` and `sync_batchnorm`.
        self.num_nodes = 1
        self._layer_sync: Any = None
        self._splits_data = False
        """The value of the Trainer's `use_distributed_sampler` argument."""
        self.manager: Manager | None = None
        self._num_fits = 0
        self.joined = False
        """Whether this replica has begun a step of the running fit."""
        self._replica: Replica | None = None
        self._metrics: SharedMetrics | None = None
        self._relay: Relay | None = None
        """Reaches the processes that have finished the last fit together with this one."""
        self._handlers: dict[int, Any] = {}
        self._until_teardown = ExitStack()
        self._reset_steps()

    @property
    def is_global_zero(self) -> bool:
        """Whether this replica writes logs and checkpoints."""
        return bool(self.global_rank == 0)

    @property
    def _trainer(self) -> Any:
        return self.lightning_module.trainer

    @property
    def _is_outdated(self) -> bool:
        """Whether the other replicas have trained on without this one.

        Lightning's loop may then be at an old epoch or batch. Such a replica must not write logs or
        checkpoints.
        """
        return self.manager is not None and (
            self._shared.script.is_alone or adapter_interface(self.manager).is_left_out()
        )

    # -- one fit -------------------------------------------------------------------------------------

    def _configure_launcher(self) -> None:
        self._launcher = past.SkippingLauncher(self._skip_fit, self._stop)

    def _skip_fit(self, state: Any) -> None:
        """Load the results of a fit that the peers have finished.

        This replica takes a nonzero rank, so that it writes no logs or checkpoints for the skipped fit.
        """
        self.global_rank = 1
        self.world_size = 2
        tell_rank(self.global_rank)
        load_place(self._trainer, state)
        if self.manager is not None:
            publish_results(self.manager.settings, past.ended())

    def setup_environment(self) -> None:
        """Check the Trainer's options and create the manager, which the data loaders need."""
        self._reset_seed()  # DDP does this too, so that `setup` draws the same numbers on all ranks.
        trainer = self._trainer
        # Lightning would split the evaluation data too. `TrainingLoaders` splits only the training data.
        self._splits_data |= inside.turn_off_distributed_sampler(trainer)
        make_atomic(self.checkpoint_io)
        if trainer.state.fn == "fit":
            check_trainer(trainer)
            self._create_manager()
        super().setup_environment()

    def _create_manager(self) -> None:
        self._num_fits += 1
        self._relay = None
        trainer = self._trainer
        settings = settings_of_training(self._options.manager, self._num_fits)
        before = None if self.manager is None else self.manager.state_dict()
        self.joined, self._shared = False, SharedState(self)
        self._unversioned = inside.unversioned(trainer.loggers)
        self._reset_steps()
        found = {number: signal.getsignal(number) for number in SHUTDOWN_SIGNALS}
        declared = check_objects(settings.pop("state", None) or {})
        self.manager = manager = Manager(
            load_state_dict=self._shared.load, state_dict=self._shared.save, **settings
        )
        manager.register_state(declared)
        state_of(manager).declare_schedulers(self._schedulers, self._shared.will_load_again)
        self.loaders = TrainingLoaders(manager, trainer, splits=self._splits_data, on_step=self._follow)
        loops_of(manager).declare_trainer(partial(reach_of, trainer))
        self.iterations = loops_of(manager).iterations
        self.iterations.cover(adapter_interface(manager), self._updated_parts)
        self._body = loops_of(manager).follow_attempts(partial(stateful_objects, trainer))
        adapter_interface(manager).on_quorum(self._share_folders)
        manager.__enter__()  # this allows skipping a fit that the peers have finished
        if not self.shards:
            adapter_interface(manager).replicate_ranks()
        if before is not None:
            manager.load_state_dict(before)
        self._choose_device(manager)
        self._update_rank()  # this may wait for the peers, so ftkit's handler must still be installed
        self._handlers = {number: signal.getsignal(number) for number in found}
        for number, handler in found.items():  # Lightning is about to record the ones that it restores later
            if self._handlers[number] is not handler:
                signal.signal(number, handler)
        hooks = inside.intercepted(
            trainer,
            prepare_data=self._prepare_data,
            on_unreadable=partial(self._unreadable.defer, manager),
            on_restored=self._resume,
            step_metrics=self._step_metrics,
        )
        self._until_teardown.enter_context(hooks)
        self._until_teardown.callback(self.loaders.release)
        plan_estimate(trainer, self._until_teardown)
        self._until_teardown.callback(self.batch_hooks.clear)
        head = partial(self._shared.run_head, trainer.fit_loop.on_advance_start)
        batches = partial(self._run_batches, trainer.fit_loop.advance)
        self._until_teardown.enter_context(patched(trainer.fit_loop, on_advance_start=head, advance=batches))
        if (runner := self.loaders.runner) is not None:
            self._until_teardown.enter_context(inside.extending_closures(trainer, runner.make_closure))
        loop = trainer.fit_loop.epoch_loop.val_loop
        if not self.shards:
            self._until_teardown.enter_context(
                patched(loop, reset=partial(self._reset_validation, loop, loop.reset))
            )
        validate = partial(self._shared.validated.validate, loop.run)
        self._until_teardown.enter_context(patched(loop, run=validate))
        if manager.settings.checkpoint_dir is not None:
            adapter_interface(manager).declare_validation()
            self._until_teardown.enter_context(patched(loop, run=partial(self._shared.validate, loop.run)))

    def _share_folders(self) -> None:
        """Give each `ModelCheckpoint` the folder that rank 0 uses, as DDP's broadcast during setup does.

        The folder depends on the logger's version. Processes that resume from `ckpt_path` receive no state
        from each other, and may have chosen different versions.
        """
        savers = {c.state_key: c for c in self._trainer.checkpoint_callbacks if hasattr(c, "dirpath")}
        folders = broadcast(self._fit_manager, {key: saver.dirpath for key, saver in savers.items()}, 0)
        for key in savers.keys() & folders.keys():
            savers[key].dirpath = folders[key]

    def _prepare_data(self, prepare_data: Callable[[], None]) -> None:
        if self.shards:
            prepare_data()
        else:
            one_at_a_time(self._trainer, self._fit_manager.settings.job, prepare_data)

    def _step_metrics(self) -> dict[str, float]:
        """Return the number of replicas and the goodput, which are logged with each training step."""
        if self.manager is None or not self.joined:
            return {}
        goodput = self.manager.goodput()
        known = {} if goodput is None else {GOODPUT: goodput.ratio}
        return {REPLICAS: self.manager.num_participants(), **known}

    def _update_rank(self) -> None:
        wrote = self.is_global_zero
        self._take_place(self._fit_manager)
        if self._is_outdated:
            self.global_rank = max(1, self.global_rank)  # it would write results of a past epoch
        tell_rank(self.global_rank)
        if self.is_global_zero and not wrote:
            inside.begin_versions(self._unversioned)
        elif wrote and not self.is_global_zero:
            inside.close_runs(self._trainer.loggers)

    def setup(self, trainer: Any) -> None:
        """Set up the model, the optimizers, and gradient averaging across the replicas."""
        manager = self.manager if trainer.state.fn == "fit" else None
        if manager is not None and self._layer_sync:
            if is_sharded(self.lightning_module):
                check_converted(self.lightning_module)
            else:
                self.model = self._layer_sync.apply(self.model)
        super().setup(trainer)
        if manager is None:
            self._divide_after_fit(trainer)
            return
        assert len(self.states) == len(self.optimizers), "wrapping an optimizer declares it to the manager"
        self._replica = replicate(manager, self.lightning_module, **self._options.ddp)
        self._options.register_hook(self._replica)
        adapter_interface(manager).follow_scaler(getattr(self.precision_plugin, "scaler", None))
        self._metrics = SharedMetrics(
            self.lightning_module,
            lambda: self._reachable is not None and trainer.training,
            lambda tensor, group=None: gather(manager, tensor),
        )

    def process_dataloader(self, dataloader: Any) -> Any:
        """Split a training loader across the replicas. Make an evaluation loader cover its whole dataset."""
        trainer = self._trainer
        is_fit = trainer.state.fn == "fit" and self.manager is not None
        if is_fit and not trainer.training:
            self.loaders.cover_ranks(dataloader, self._until_teardown)
        if not (is_fit and trainer.training):
            return dataloader if trainer.predicting else whole(trainer, dataloader)
        batches = self.loaders.process(dataloader)
        if self.joined:  # a reloaded loader may have a new dataset
            self._shared.attributes.observe()
        return batches

    def barrier(self, name: str | None = None) -> None:
        """Wait for the other replicas. Before the sanity check, take the signals back from Lightning."""
        while name == "run-stage" and self._handlers:
            number, handler = self._handlers.popitem()
            if callable(handler) and handler is not signal.getsignal(number):
                signal.signal(number, handler)  # Lightning's would stop training without telling the peers
        super().barrier(name)

    def on_train_start(self) -> None:
        """Join the job before the first epoch begins.

        A restarted replica thereby learns which epoch the others are in, and starts there.
        """
        super().on_train_start()
        self._shared.data.observe()
        self._shared.attributes.observe()
        fit_loop = self._trainer.fit_loop
        set_up = partial(self._shared.set_up_data, fit_loop.setup_data)
        self._until_teardown.enter_context(patched(fit_loop, setup_data=set_up))
        runtime = adapter_interface(self._fit_manager)
        loops_of(self._fit_manager).defer_heals()
        runtime.join()
        if not self._fit_manager.iteration_counts():
            self._update_rank()
            if self._trainer.fit_loop.done:  # The rest of the script needs the job's own result.
                self._fit_manager.join()
            loop = self._trainer.fit_loop.epoch_loop
            self._until_teardown.enter_context(patched(loop, advance=partial(self._advance, loop.advance)))
        self._unreadable.settle(recovered=self._shared.was_healed and self._trainer.global_step > 0)
        if self._shared.owes_validation:  # it needs the collectives, and a replica that writes
            self.joined = True
            self._update_rank()
        self._shared.enter_epoch()
        if self._trainer.fit_loop.done:  # the checkpoint is the final one, so no step will set the rank
            self._update_rank()

    def _follow(self) -> None:
        """Bring this replica up to date before a training batch.

        If another replica has sent its state, that state is applied. The rank is updated too, because
        replicas may have failed or joined.
        """
        self.joined = True
        self._shared.follow()
        self._update_rank()

    def _reset_validation(self, loop: Any, reset: Callable[[], None]) -> None:
        """Begin a validation, which the replicas may divide if this one can reach them."""
        if (manager := self._reachable) is None:
            return reset()
        step = super().validation_step
        create_pass = partial(DividedPass, manager)
        return LoopRun(
            loop,
            "validation",
            create_pass,
            step=step,
            pause=self._pause_validation,
            regroup=self._update_rank,
        ).reset(reset)

    def _divide_after_fit(self, trainer: Any) -> None:
        """Divide the script's call of `validate`, `test` or `predict` among the processes that make it."""
        # With the script's own process group, a step may run a collective that needs all of its ranks.
        if self._relay is None or (dist.is_initialized() and dist.get_world_size() > 1):
            return
        call = trainer.state.fn.value
        stage = "validation" if call == "validate" else call
        loop = getattr(trainer, f"{call}_loop")
        create_pass = partial(RelayedPass, self._relay, self.lightning_module)
        run = LoopRun(loop, stage, create_pass, step=getattr(super(), f"{stage}_step"))
        self._until_teardown.enter_context(patched(loop, reset=partial(run.reset, loop.reset)))

    def _pause_validation(self) -> None:
        if self.manager is not None:
            self._shared.pause_validation(adapter_interface(self.manager).before_validation_batch)

    def batch_to_device(self, batch: Any, *args: Any, **kwargs: Any) -> Any:
        """Move a batch to the device, unless a replica has already evaluated it."""
        return batch if isinstance(batch, Evaluated) else super().batch_to_device(batch, *args, **kwargs)

    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run a validation step. A replica that has been asked to leave may first write a checkpoint."""
        self._pause_validation()
        return run_or_replay(super().validation_step, *args, **kwargs)

    def test_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run a test step, unless a replica has already evaluated its batch."""
        return run_or_replay(super().test_step, *args, **kwargs)

    def predict_step(self, *args: Any, **kwargs: Any) -> Any:
        """Return a batch's prediction, which a replica may already have computed."""
        return run_or_replay(super().predict_step, *args, **kwargs)

    def on_train_end(self) -> None:
        """Wait until the replica that writes checkpoints has finished.

        The script may load the best checkpoint right after the fit, so the file must be complete.
        """
        super().on_train_end()
        self._shared.leave_loop()
        loops_of(self._fit_manager).release_heals()
        if self._reachable is not None:
            self._relay = open_relay(self._fit_manager)
        if self._reachable is not None:
            self._reachable.average_metrics({"written": 1.0}, by_all_ranks=True)
            self._update_rank()  # the writer may have died since the last step
        past.fits.append(save_place(self._trainer))
        publish_results(self._fit_manager.settings, past.ended())

    def teardown(self) -> None:
        """Leave the job, and undo the changes to the model and the Trainer."""
        module = self.lightning_module
        if self.manager is not None:  # first, because the final checkpoint must hold the model as it trained
            self.manager.shutdown()
        replica = self._replica
        self._replica = None
        if replica is not None:
            replica.remove()
            if self._layer_sync and not self.shards:  # FSDP2 would not know the new layers
                self.model = self._layer_sync.revert(self.model)
        if self._metrics is not None:
            self._metrics.end()
            self._metrics = None
        self._until_teardown.close()
        self.joined = False
        if self.shards:  # Lightning would move the module to the CPU, which FSDP2 does not allow
            self._lightning_module = None
        super().teardown()
        self._lightning_module = module

    # -- checkpoints -----------------------------------------------------------------------------------

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """Write a checkpoint. All replicas call this method, but normally only one writes.

        ftkit adds the step number and the read position of the loaders to the checkpoint.
        """
        if self.manager is not None:
            if self._reachable is not None or self._is_outdated:
                self._update_rank()  # the writer may have died
            if not self._is_outdated:
                self.global_rank = place_to_save(self.manager)
            checkpoint["ftkit"] = migrations.TRAINER_POSITION.stamp(
                {"manager": self.manager.state_dict(), "data": self.loaders.state_dict()}
            )
        with nullcontext() if self._metrics is None else self._metrics.ended():
            super().save_checkpoint(checkpoint, filepath, storage_options)
            manager = self._reachable
            if manager is not None and not is_confirmed(manager, wrote=self.is_global_zero):
                self.global_rank = manager.settings.group_rank  # the writer may have died during the save
                super().save_checkpoint(checkpoint, filepath, storage_options)

    def _resume(self, checkpoint: dict[str, Any]) -> None:
        """Continue from the step and the data position of the checkpoint that Lightning has loaded."""
        if "ftkit" in checkpoint:
            position = migrations.TRAINER_POSITION.read(checkpoint["ftkit"])
            self._fit_manager.load_state_dict(position["manager"])
            self.loaders.resumed = position["data"]
        elif checkpoint.get("global_step", 0) > self._fit_manager.current_step():
            # A checkpoint written without ftkit must still outrank a replica that has loaded nothing.
            self._fit_manager.load_state_dict({"step": checkpoint["global_step"]})
