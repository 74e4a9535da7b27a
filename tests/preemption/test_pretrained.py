"""A pretrained model fine-tunes under `Trainer` through the shutdown of one host, and then of all."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.runtime.cluster import Cluster
from tests.support.checkpoint_job import last_step
from tests.support.preemptions import Case, Hosts

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1200)]

SAMPLES = 24
SCRIPT = f"""
import json, pathlib, sys, time, torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainerCallback, TrainingArguments
from ftkit.transformers import FtkitCallback

sys.stdout = sys.stderr
tokenizer = AutoTokenizer.from_pretrained("distilbert/distilgpt2")
rows = [tokenizer(f"The next number is {{n}}.")["input_ids"] for n in range({SAMPLES})]
data = [dict(input_ids=row, labels=row) for row in rows]
model, batch = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2"), []
model.requires_grad_(False).transformer.h[-1].requires_grad_(True)  # This makes the steps cheap.
model.get_input_embeddings().register_forward_pre_hook(lambda _, args: batch.append(args[0].tolist()))

class Report(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        row = dict(ok=True, step=state.global_step, n=callback.manager.num_participants(), t=time.monotonic())
        print(json.dumps(row | dict(samples=[*map(rows.index, batch[-1])])), file=sys.__stdout__, flush=True)
        time.sleep(1)

callback = FtkitCallback()
arguments = TrainingArguments(
    pathlib.Path(__file__).with_name("output"), per_device_train_batch_size=1, dataloader_num_workers=1,
    num_train_epochs=2, save_strategy="no", report_to="none", use_cpu=True,
)
Trainer(model, arguments, train_dataset=data, callbacks=[callback, Report()]).train()
"""


def test_the_first_pass_trains_on_each_sample_once(tmp_path: Path, etcd_url: str, job: str) -> None:
    from huggingface_hub import hf_hub_download

    try:
        hf_hub_download("distilbert/distilgpt2", "model.safetensors")
    except OSError as error:
        pytest.skip(f"the model is not available: {error}")
    hosts = Hosts(Cluster(tmp_path, etcd_url, job), etcd_url, Case("trainer"))
    hosts.cluster.train_with(SCRIPT)
    everyone = hosts.cluster.groups

    def samples() -> list[int]:
        rows = sorted(
            (row["step"], one.replica_id, row["samples"]) for one in everyone for row in one.commits()
        )
        return [sample for _, _, batch in rows for sample in batch]

    try:
        for rank in hosts.boot(0) + hosts.boot(1):
            hosts.train([rank], 2)
            hosts.notify([rank])
            hosts.expect_exit([rank])
        assert hosts.steps() == [last_step(everyone)]
        assert len(samples()) < SAMPLES, "both shutdowns must fall into the first pass"
        hosts.empty_etcd()
        hosts.wait(lambda: len(samples()) >= SAMPLES + 4, "the second pass", hosts.boot(0) + hosts.boot(1))
    finally:
        hosts.kill(everyone)
    assert sorted(samples()[:SAMPLES]) == [*range(SAMPLES)]
