"""A fault-tolerant engine for PyTorch Ignite, built from public names only, and a script that uses it.

ftkit launch --groups 2 --checkpoint-dir checkpoints -- examples/ignite.py
"""

import sys
from pathlib import Path

# This file has the name of the package that it imports.
sys.path[:] = [folder for folder in sys.path if Path(folder).resolve() != Path(__file__).resolve().parent]

# ruff: noqa: E402
import ignite.engine
import torch
from ignite.engine import Events, create_supervised_evaluator
from ignite.handlers import EarlyStopping, PiecewiseLinear
from ignite.metrics import Accuracy
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import ftkit


class Engine(ignite.engine.Engine):
    """A training engine whose epochs and iterations are those of an ftkit job.

    The process function must use a model and an optimizer from `ftkit.prepare`. With the planned batch, it
    must also loop over `ftkit.parts`, which Ignite's `supervised_training_step` does not do.

    ITERATION_COMPLETED does not fire for a step that has failed. With accumulation, its earlier iterations
    are undone and run again. A metric that is attached to this engine covers only this replica's batches.
    """

    def __init__(self, manager, process_function):
        super().__init__(process_function)
        self.manager = manager
        self._step = process_function
        self._position = {"iteration": 0}  # ftkit restores a plain dict by itself.
        self._kept = {}
        self._before = None
        self._has_failed = False
        manager.register_state({"ignite": self._position})
        manager.on_commit(self._forget)
        manager.on_abort(self._undo)

    def keep(self, **handlers):
        """Let handlers with a `state_dict` survive faults. Call this before `run`."""
        self.manager.register_state(handlers)
        self._kept |= handlers

    def run(self, data, max_epochs=1):
        """Train on a prepared loader until the job has completed `max_epochs`, and return the state."""
        state = self.state
        state.dataloader, state.max_epochs, state.epoch_length = data, max_epochs, len(data)
        self.should_terminate = self.should_terminate_single_epoch = False
        self.fire_event(Events.STARTED)
        for epoch in self.manager.epochs(max_epochs):
            state.epoch, state.iteration = epoch + 1, self._position["iteration"]
            self.fire_event(Events.EPOCH_STARTED)
            if not self.should_terminate:
                self._run_epoch(data)
            if self.should_terminate:
                self.fire_event(Events.TERMINATE)
                break
        state.iteration = self._position["iteration"]
        if self.should_terminate != "skip_completed":
            self.fire_event(Events.COMPLETED)
        return state

    def _run_epoch(self, data):
        for batch in data:
            self._run_iteration(batch)
            if self.should_terminate:
                return
        self._forget()  # A step that spans two epochs must not undo the handlers between them.
        self.state.iteration = self._position["iteration"]
        if self.manager.iteration_counts():  # Otherwise the job has left this epoch.
            self.fire_event(Events.EPOCH_COMPLETED)

    def _run_iteration(self, batch):
        if self._before is None:  # A step begins.
            self._before = ftkit.Savepoint()
            for handler in self._kept.values():
                self._before.add(handler.state_dict(), handler.load_state_dict)
        self._has_failed = False
        self._position["iteration"] += 1
        self.state.batch, self.state.iteration = batch, self._position["iteration"]
        self.fire_event(Events.ITERATION_STARTED)
        self.state.output = self._step(self, batch)
        if self._has_failed or not self.manager.iteration_counts():
            self._undo()
            self.should_terminate = False  # The peers have not made this decision.
        else:
            self.fire_event(Events.ITERATION_COMPLETED)

    def _forget(self):
        self._before = None

    def _undo(self):
        if self._before is not None:
            self._before.restore()
        self._before = None
        self._has_failed = True

    def terminate_epoch(self, *args, **kwargs):
        raise NotImplementedError("a replica that joins cannot tell where the epoch ends; shorten the loader")

    def interrupt(self):
        raise NotImplementedError("the peers would wait for this replica; use terminate() instead")


def main():
    torch.manual_seed(0)
    points = torch.randn(1200, 2)
    rings = points.norm(dim=1).mul(1.5).long().clamp(max=2)
    training = TensorDataset(points[200:], rings[200:])
    sampler = DistributedSampler(training, num_replicas=1, rank=0)
    loader = DataLoader(training, batch_size=32, sampler=sampler)
    validation = DataLoader(TensorDataset(points[:200], rings[:200]), batch_size=100)
    model = nn.Sequential(nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 3))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3, momentum=0.9)

    with ftkit.Manager(planned_world_size=2) as manager:
        model, optimizer, loader = ftkit.prepare(manager, model, optimizer, loader)

        def train_step(engine, batch):
            model.train()
            optimizer.zero_grad()
            for x, y in ftkit.parts(batch):
                loss = nn.functional.cross_entropy(model(x), y)
                loss.backward()
            optimizer.step()
            return loss.item()

        trainer = Engine(manager, train_step)
        evaluator = create_supervised_evaluator(model, {"accuracy": Accuracy()})
        schedule = PiecewiseLinear(optimizer, "lr", [(0, 0.0), (len(loader), 0.3), (6 * len(loader), 0.0)])
        stopping = EarlyStopping(3, lambda engine: engine.state.metrics["accuracy"], trainer)
        trainer.keep(schedule=schedule, stopping=stopping)
        trainer.add_event_handler(Events.ITERATION_STARTED, schedule)
        evaluator.add_event_handler(Events.COMPLETED, stopping)

        @trainer.on(Events.EPOCH_STARTED)
        def shuffle():
            sampler.set_epoch(trainer.state.epoch)

        @trainer.on(Events.EPOCH_COMPLETED)
        def validate():
            accuracy = evaluator.run(validation).metrics["accuracy"]
            if manager.writer:
                print(f"epoch {trainer.state.epoch}: accuracy {accuracy:.3f}")

        trainer.run(loader, max_epochs=6)


if __name__ == "__main__":
    main()
