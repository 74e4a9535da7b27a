"""Read and set the progress counters of Lightning's fit loop.

Replicas exchange their state only between steps. Before a failed step is repeated, the counters return to its
start. A replica that joins at that moment therefore starts there too.
"""

from __future__ import annotations

import copy
import math
from typing import Any

import torch

from ftkit.core.course import Reach
from ftkit.lightning.lightning_inside import fetcher_of
from ftkit.loop.savepoint import Savepoint


def save_progress(trainer: Any) -> dict[str, Any]:
    """Return the state of the fit loop."""
    state: dict[str, Any] = trainer.fit_loop.state_dict()
    state["state_dict"] = {}  # this holds the state of the loaders, which are healed separately
    return state


def end_epoch(state: dict[str, Any]) -> None:
    """Move a saved state of the fit loop to the start of the next epoch.

    The state is changed in place. Nothing happens unless the last batch of the epoch has completed.
    """
    batches = state["epoch_loop.batch_progress"]
    if batches["is_last_batch"] and batches["current"]["completed"] == batches["current"]["ready"]:
        _begin_next_epoch(state)


def is_in_last_batch(trainer: Any) -> bool:
    """Return whether an epoch's last batch is running. The loaders are then ahead of the counters."""
    batches = trainer.fit_loop.epoch_loop.batch_progress
    return bool(batches.is_last_batch and batches.current.completed < batches.current.ready)


def open_epoch(trainer: Any) -> None:
    """Let the counters begin the next epoch if they stand between two, as those of a finished fit do."""
    counts = trainer.fit_loop.epoch_progress.current
    if counts.started == counts.completed:
        state = save_progress(trainer)
        _begin_next_epoch(state)
        load_progress(trainer, state)


def _begin_next_epoch(state: dict[str, Any]) -> None:
    batches = state["epoch_loop.batch_progress"]
    epochs = state["epoch_progress"]
    batches["is_last_batch"] = False
    batches["current"] = dict.fromkeys(batches["current"], 0)
    for counts in (epochs["total"], epochs["current"]):
        counts["processed"] = counts["completed"] = counts["started"]
        counts["ready"] = counts["started"] = counts["started"] + 1


def load_progress(trainer: Any, state: dict[str, Any]) -> None:
    """Set the fit loop to the position of a peer."""
    loop = trainer.fit_loop
    loop.load_state_dict(copy.deepcopy(state))
    epoch_loop = loop.epoch_loop
    parts = (
        epoch_loop,
        epoch_loop.val_loop,
        epoch_loop.automatic_optimization,
        epoch_loop.manual_optimization,
    )
    for part in (loop, *parts):
        part.on_iteration_done()  # otherwise the loops would treat this as a restart and skip some work


def pack_scores(state: Any) -> Any:
    """Replace the scalar tensors in a nested state with plain numbers.

    A replica that joins receives tensors by copying them into its existing tensors. But it has no tensors yet
    for values such as `ModelCheckpoint`'s best score, so those values are sent as numbers.
    """
    if isinstance(state, torch.Tensor) and state.dim() == 0:
        return {"score": state.item(), "dtype": str(state.dtype).removeprefix("torch.")}
    if isinstance(state, dict):
        return {key: pack_scores(value) for key, value in state.items()}
    return [pack_scores(value) for value in state] if type(state) is list else state


def unpack_scores(state: Any) -> Any:
    """Turn the numbers that `pack_scores` has written back into tensors."""
    if isinstance(state, dict):
        if state.keys() == {"score", "dtype"}:
            return torch.tensor(state["score"], dtype=getattr(torch, state["dtype"]))
        return {key: unpack_scores(value) for key, value in state.items()}
    return [unpack_scores(value) for value in state] if type(state) is list else state


def save_counters(trainer: Any, *, is_counted: bool) -> Savepoint:
    """Return the counters before the batch that was just drawn, which may already be counted as ready."""
    batches = trainer.fit_loop.epoch_loop.batch_progress
    found = Savepoint().add(_updates_of(trainer)).add({"is_last_batch": False}, vars(batches).update)
    for counts in (batches.total, batches.current):
        found.add(vars(counts) | {"ready": counts.ready - is_counted}, vars(counts).update)
    return found


def count_batches(trainer: Any, *, begun: int = 0, ended: int = 0) -> None:
    """Add `begun` and `ended` to Lightning's counters of started and finished batches."""
    progress = trainer.fit_loop.epoch_loop.batch_progress
    for counts in (progress.total, progress.current):
        counts.ready += begun
        counts.started += begun
        counts.processed += ended
        counts.completed += ended
    progress.is_last_batch = fetcher_of(trainer).done


def _updates_of(trainer: Any) -> Any:
    loop = trainer.fit_loop.epoch_loop
    if trainer.lightning_module.automatic_optimization:
        return loop.automatic_optimization.optim_progress.optimizer.step
    return loop.manual_optimization.optim_step_progress


def count_updates(trainer: Any, *, begun: int = 0, ended: int = 0) -> None:
    """Add `begun` and `ended` to Lightning's counters of started and completed optimizer steps."""
    progress = _updates_of(trainer)
    for counts in (progress.total, progress.current):
        counts.ready += begun
        counts.completed += ended


def set_num_batches(trainer: Any, remaining: int | None, planned: float) -> None:
    """Set Lightning's length of the current epoch, which depends on the number of replicas.

    `remaining` is the number of batches after the one just drawn, or None if unknown. `planned` is the
    epoch's length with the expected number of replicas, or infinity if the data is a stream.
    """
    loop = trainer.fit_loop
    limit = trainer.limit_train_batches
    fetcher = fetcher_of(trainer)
    number = loop.epoch_loop.batch_progress.current.ready + 1
    total = math.inf if remaining is None else number + remaining
    if isinstance(limit, int):
        total = min(total, max(number, limit))
    elif limit < 1.0:
        total = min(total, max(number, int(planned * limit)))
    fetcher.length, fetcher.done = None if total == math.inf else total, number >= total
    fetcher.fetched = number - 1  # Lightning is about to count this batch
    if planned == math.inf:
        return
    loop.max_batches = total
    interval = trainer.val_check_interval
    if isinstance(interval, float) and trainer.val_check_batch not in (None, math.inf):
        trainer.val_check_batch = max(1, int(total * interval))


def reach_of(trainer: Any) -> Reach | None:
    """Return how far a fit has come towards the nearer of its limits, or None if it has none."""
    epoch = trainer.current_epoch
    num_epochs = trainer.max_epochs if (trainer.max_epochs or 0) > 0 else None
    batches = trainer.fit_loop.epoch_loop.batch_progress.current.completed
    done = epoch + batches / (trainer.num_training_batches or math.inf)
    found = [Reach(done, num_epochs, epoch, num_epochs)] if num_epochs else []
    found += [Reach(trainer.global_step, trainer.max_steps, epoch)] if trainer.max_steps > 0 else []
    return max(found, key=lambda reach: reach.done / reach.limit, default=None)
