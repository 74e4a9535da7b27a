"""Divide the Trainer's evaluations among the replicas.

The replicas exchange the outputs of `prediction_step`. The Trainer's own loop then collects them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from accelerate.data_loader import DataLoaderShard
from accelerate.utils import send_to_device
from transformers import Trainer

from ftkit.data.proxy import LoaderProxy, inner_loader, patched
from ftkit.preparation.evaluation.effects import MOST_VALUES, effects_on
from ftkit.preparation.evaluation.passes import EvaluationPass


class _Outputs(LoaderProxy):
    """Stands for the loader. It yields the outputs of the batches that some replica has evaluated."""

    def __init__(self, loader: Any, division: EvaluationPass) -> None:
        self._loader = loader
        self._division = division

    def __len__(self) -> int:
        return len(self._division)

    def __iter__(self) -> Iterator[Any]:
        with _iterating(self._loader):
            for position, (outputs, batch) in enumerate(self._division.in_order()):
                self._loader.end_of_dataloader = position == len(self) - 1
                yield batch if outputs is None else _Evaluated(outputs)


class _Evaluated:
    def __init__(self, outputs: Any) -> None:
        self.outputs = outputs


@contextmanager
def _iterating(loader: Any) -> Iterator[None]:
    """Tell Accelerate which loader is running, so that it cuts the last batch's outputs to their size."""
    loader.begin()
    try:
        yield
    finally:
        loader.end()


class Evaluations:
    """The evaluations of one `train()`, or those after it.

    Args:
        trainer: the Trainer.
        create_pass: returns a pass for a loader and a function that describes effects.
        pause: runs before each batch.
        regroup: runs after the exchanges, in which the writer may have changed.
    """

    def __init__(
        self,
        trainer: Any,
        create_pass: Callable[..., EvaluationPass],
        pause: Callable[[], None] = lambda: None,
        regroup: Callable[[], None] = lambda: None,
    ) -> None:
        self._trainer = trainer
        self._create_pass = create_pass
        self._pause = pause
        self._regroup = regroup
        self._is_common = False
        """Whether all replicas run the present code. A callback may evaluate on the writer alone."""

    def run_common(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call the method with which the Trainer begins an evaluation on all replicas."""
        handler = self._trainer.callback_handler
        call_event = handler.call_event

        def call_callbacks(*args: Any, **kwargs: Any) -> Any:
            with patched(self, _is_common=False):
                return call_event(*args, **kwargs)

        with patched(self, _is_common=True), patched(handler, call_event=call_callbacks):
            return method(*args, **kwargs)

    def run_loop(self, loop: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call `Trainer.evaluation_loop` during `train()`, and divide it if all replicas make this call."""
        return self.divide(loop, *args, **kwargs) if self._is_common else loop(*args, **kwargs)

    def divide(self, loop: Callable[..., Any], dataloader: Any, *args: Any, **kwargs: Any) -> Any:
        """Call `Trainer.evaluation_loop`, after the replicas have evaluated their shares."""
        trainer = self._trainer
        divisible = inner_loader(dataloader) if self._is_divisible(dataloader) and len(args) < 2 else None
        division = self._create_pass(divisible, self._effects)
        if divisible is not None:  # The loop does so too. A schedule-free optimizer changes the weights here.
            trainer.model.eval()
            getattr(trainer.optimizer, "eval", lambda: None)()
        with patched(self, _is_common=False):
            if not division.begin():
                self._regroup()
                return loop(dataloader, *args, **kwargs)
            only_loss = kwargs.get("prediction_loss_only")
            only_loss = trainer.args.prediction_loss_only if only_loss is None else only_loss
            step = partial(self._step, trainer.prediction_step, trainer.preprocess_logits_for_metrics)
            with _iterating(dataloader):
                for position, batch in division.batches():
                    self._pause()
                    dataloader.end_of_dataloader = position == len(division) - 1
                    outputs = step(trainer.model, batch, only_loss, ignore_keys=kwargs.get("ignore_keys"))
                    division.results[position] = outputs
            self._regroup()
            with patched(trainer, prediction_step=step, preprocess_logits_for_metrics=None):
                return loop(_Outputs(dataloader, division), *args, **kwargs)

    def _step(self, step: Any, preprocess: Any, model: Any, batch: Any, *args: Any, **kwargs: Any) -> Any:
        """Return a batch's outputs. The logits are reduced first, because they may be too large to keep."""
        accelerator = self._trainer.accelerator
        if isinstance(batch, _Evaluated):
            return send_to_device(batch.outputs, accelerator.device)
        loss, logits, labels = step(model, send_to_device(batch, accelerator.device), *args, **kwargs)
        if preprocess is not None and logits is not None:
            pad = partial(accelerator.pad_across_processes, dim=1, pad_index=-100)
            labels = None if labels is None else pad(labels)
            logits = preprocess(pad(logits), labels)
        return loss, logits, labels

    def _is_divisible(self, loader: Any) -> bool:
        """Return whether the loop needs only the outputs of its batches, and keeps them all on the device."""
        trainer = self._trainer
        args = trainer.args
        saves_memory = args.batch_eval_metrics or args.eval_accumulation_steps
        casts_model = not trainer.is_in_train and (args.fp16_full_eval or args.bf16_full_eval)
        return (
            type(trainer).evaluation_loop is Trainer.evaluation_loop
            and isinstance(loader, DataLoaderShard)
            and not casts_model
            and not (saves_memory or trainer.is_fsdp_enabled or "inputs" in args.include_for_metrics)
        )

    def _effects(self) -> object:
        trainer = self._trainer
        # A layer may count its calls. That matters only if the script has code that can report the number.
        owners = [trainer, *trainer.callback_handler.callbacks]
        is_stock = all(type(one).__module__.startswith(("transformers.", "ftkit.")) for one in owners)
        uncounted = trainer.model.modules() if is_stock and trainer.compute_metrics is None else ()
        datasets = trainer.train_dataset, trainer.eval_dataset  # They may be long lists.
        return effects_on([trainer], skipped=datasets, uncounted=uncounted, most=MOST_VALUES)
