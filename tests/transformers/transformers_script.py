"""An ordinary script with Hugging Face's Trainer; test_transformers runs it and kills replicas.

With `--plain` it runs without ftkit, in one process that trains on the batches of all replicas together.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from transformers import (
    GPT2Config,
    GPT2LMHeadModel,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    set_seed,
)

from ftkit.transformers import FtkitCallback


def say(**row: object) -> None:
    print(json.dumps(row), flush=True, file=sys.__stdout__)


class Die(TrainerCallback):
    seen: tuple[float, ...] = ()
    """The running mean of the model's BatchNorm layer at the last evaluation."""

    def __init__(self, at: int, evaluating_at: int, freeze_at: int, ftkit: FtkitCallback) -> None:
        self.at, self.evaluating_at, self.freeze_at, self.ftkit = at, evaluating_at, freeze_at, ftkit
        self.num_begun = self.num_ended = 0

    def on_evaluate(
        self, args: object, state: object, control: object, *, model: torch.nn.Module, **_: object
    ) -> None:
        if state.global_step == self.evaluating_at:
            os.kill(os.getpid(), signal.SIGKILL)
        self.seen = tuple(model.seen.running_mean.tolist())

    def on_epoch_begin(self, args: object, state: object, control: object, **_: object) -> None:
        self.num_begun += 1

    def on_epoch_end(self, args: object, state: object, control: object, **_: object) -> None:
        self.num_ended += 1

    def on_step_begin(self, args: object, state: object, control: object, **_: object) -> None:
        if state.global_step == self.at:
            os.kill(os.getpid(), signal.SIGKILL)

    def on_step_end(self, args: object, state: object, control: object, **_: object) -> None:
        say(step=state.global_step, epoch=state.epoch)
        if state.global_step == self.freeze_at:
            os.kill(os.getpid(), signal.SIGSTOP)
        manager = self.ftkit.manager
        if manager is not None and manager.num_participants() == 1:
            time.sleep(0.2)  # leaves the other replica time to rejoin before the last step


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--until")
    parser.add_argument("--folder", type=Path)
    parser.add_argument("--die-at", type=int, default=-1)
    parser.add_argument("--die-evaluating-at", type=int, default=-1)
    parser.add_argument("--freeze-at", type=int, default=-1)
    parser.add_argument("--samples", type=int, default=80)
    parser.add_argument("--save-strategy", default="epoch")
    parser.add_argument("--plain", action="store_true")
    args = parser.parse_args()
    torch.set_num_threads(1)
    set_seed(1)
    small = {"n_positions": 8, "n_embd": 16, "n_layer": 1, "n_head": 2, "vocab_size": 20}
    model = GPT2LMHeadModel(GPT2Config(**small, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0))
    model.seen = torch.nn.BatchNorm1d(8, affine=False)  # its statistics do not affect the loss

    def see(_: object, __: object, batch: dict[str, torch.Tensor]) -> None:
        model.seen(batch["input_ids"].float())

    model.register_forward_pre_hook(see, with_kwargs=True)
    tokens = [torch.arange(i, i + 8) % 20 for i in range(args.samples)]
    # Some tokens are masked, as prompts are, so the replicas train on different numbers of tokens.
    data = [{"input_ids": t, "labels": t.where(torch.arange(8) >= i % 7, -100)} for i, t in enumerate(tokens)]
    ftkit = FtkitCallback()
    die = Die(args.die_at, args.die_evaluating_at, args.freeze_at, ftkit)
    trainer = Trainer(
        model,
        TrainingArguments(
            str(args.folder),
            per_device_train_batch_size=8 if args.plain else 4,
            gradient_accumulation_steps=2,
            num_train_epochs=3,
            learning_rate=0.01,
            train_sampling_strategy="sequential",
            eval_strategy="epoch",
            save_strategy=args.save_strategy,
            load_best_model_at_end=args.save_strategy == "epoch",
            logging_steps=1,
            report_to="none",
            use_cpu=True,
        ),
        train_dataset=data,
        eval_dataset=data[:16],
        callbacks=[die] if args.plain else [ftkit, die],
    )
    sys.stdout = sys.stderr  # the test parses stdout, so the progress bar must not write to it
    result = trainer.train(resume_from_checkpoint=any(args.folder.glob("checkpoint-*")))
    trainer.save_model(str(args.folder / "final"))
    say(
        done=True,
        step=result.global_step,
        epoch=trainer.state.epoch,
        losses={row["step"]: row["loss"] for row in trainer.state.log_history if "loss" in row},
        rates={row["step"]: row["learning_rate"] for row in trainer.state.log_history if "loss" in row},
        evaluated={row["step"]: row["eval_loss"] for row in trainer.state.log_history if "eval_loss" in row},
        train_loss=trainer.state.log_history[-1]["train_loss"],
        best=trainer.state.best_model_checkpoint,
        writes=trainer.is_world_process_zero(),
        prints=trainer.state.is_local_process_zero,
        seen=die.seen,
        epoch_hooks=[die.num_begun, die.num_ended],
        weights=torch.cat([p.detach().flatten() for p in model.parameters()]).tolist(),
    )


if __name__ == "__main__":
    main()
