"""Hugging Face's `Trainer`, under DDP or with `FtkitCallback`."""

from __future__ import annotations

from typing import Any

from transformers import Trainer, TrainingArguments

from scripts.bench.interfaces.plan import EVALUATE_EVERY
from scripts.bench.interfaces.task import PLAN, SAVED, WITH_FTKIT, WORKERS, Model, datasets


def main() -> None:
    """Train the model. Under torchrun, the Trainer saves it."""
    callbacks: list[Any] = []
    if WITH_FTKIT:
        from ftkit.transformers import FtkitCallback

        callbacks.append(FtkitCallback())
    is_resumed = any(SAVED.glob("checkpoint-*"))
    arguments = TrainingArguments(
        str(SAVED),
        use_cpu=True,
        num_train_epochs=PLAN.epochs,
        per_device_train_batch_size=PLAN.batch_size,
        per_device_eval_batch_size=PLAN.batch_size,
        dataloader_num_workers=WORKERS,
        eval_strategy="steps",
        eval_steps=EVALUATE_EVERY * PLAN.epoch_steps,
        save_strategy="no" if WITH_FTKIT else "steps",
        save_steps=PLAN.save_every,
        disable_tqdm=True,
    )
    training, validation = datasets()
    trainer = Trainer(
        Model(), arguments, train_dataset=training, eval_dataset=validation, callbacks=callbacks
    )
    trainer.train(resume_from_checkpoint=is_resumed)


if __name__ == "__main__":
    main()
