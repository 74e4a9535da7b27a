"""Train with GRPO and report the prompts of each generation; test_transformers runs this script."""

import argparse
import json
import os
import signal
import sys
import time

import datasets
import transformers
from trl import GRPOConfig, GRPOTrainer

from ftkit.transformers import FtkitCallback
from tests.parity.situations.with_hugging_face import llama, sentence, tokenizer

parser = argparse.ArgumentParser()
parser.add_argument("--until")
parser.add_argument("--folder")
parser.add_argument("--die-at", type=int, default=-1)
args = parser.parse_args()
sys.stdout = sys.stderr
callback = FtkitCallback()


def say(**row):
    print(json.dumps(row), flush=True, file=sys.__stdout__)


def reward(completions, number, trainer_state, **_):
    say(generated=trainer_state.global_step, prompts=sorted(set(number)))
    return [float(text.count("a") + len(text)) for text in completions]


class Faults(transformers.TrainerCallback):
    def on_step_end(self, arguments, state, control, **_):
        replicas = callback.manager.num_participants()
        say(step=state.global_step, replicas=replicas)
        if state.global_step == args.die_at:
            os.kill(os.getpid(), signal.SIGKILL)
        if replicas == 1:
            time.sleep(0.2)  # leaves the other replica time to rejoin before the last step
        # The replicas stop together, a few steps after the second one is back.
        if state.global_step > 6 and replicas == 2:
            self.steps_together += 1
        control.should_training_stop = self.steps_together == 4

    steps_together = 0


quiet = {"report_to": [], "disable_tqdm": True, "use_cpu": True, "bf16": False, "save_steps": 1000}
sizes = {"per_device_train_batch_size": 4, "num_generations": 4, "max_completion_length": 4}
trainer = GRPOTrainer(
    llama(),
    reward,
    GRPOConfig(args.folder, num_iterations=2, shuffle_dataset=False, max_steps=400, **quiet, **sizes),
    datasets.Dataset.from_list([{"prompt": sentence(i), "number": i} for i in range(400)]),
    processing_class=tokenizer(),
    callbacks=[callback, Faults()],
)
trainer.train(resume_from_checkpoint=True)
say(done=True, last=trainer.state.global_step, weights=[p.sum().item() for p in trainer.model.parameters()])
