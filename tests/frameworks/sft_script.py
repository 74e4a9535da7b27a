"""Fine-tune a language model with TRL and FSDP2; test_sft runs this script under ftkit and under torchrun.

The arguments are the output folder, the model's folder or "tiny", and any of the words "lora" and "plain".
With the word "4-bit", a quantized model and an 8-bit optimizer take the place of FSDP2.
"""

import os
import sys
import time
from pathlib import Path
from pydoc_data.topics import topics

import accelerate
import datasets
import peft
import torch
import transformers
from layouts_script import use_fsdp2
from torch.distributed.tensor import DTensor
from trl import SFTConfig, SFTTrainer

from ftkit.transformers import FtkitCallback

output, name, *words = sys.argv[1:]
is_sharded = "4-bit" not in words


class Hold(transformers.TrainerCallback):
    """Record each step, and pause after it for as long as the test asks."""

    def on_step_end(self, args, state, control, **_):
        node = os.environ.get("SLURM_ARRAY_TASK_ID", "plain")
        with Path(f"steps-{node}-{os.environ.get('RANK', 0)}").open("a") as file:
            print(state.global_step, file=file)
        while Path(f"hold-{state.global_step}").exists():
            time.sleep(0.05)


transformers.set_seed(0)
if name == "tiny":
    from tests.parity.situations.with_hugging_face import llama, sentence, tokenizer

    model, texts, processor = llama().float(), [sentence(i) for i in range(64)], tokenizer()
else:
    bits = transformers.BitsAndBytesConfig(
        load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True
    )
    options = {} if is_sharded else {"quantization_config": bits, "device_map": {"": "cpu"}}
    model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype="float32", **options)
    for module in model.modules():  # A killed process loses its random state.
        if isinstance(module, torch.nn.Dropout):
            module.p = 0.0
        # On such a CPU, bitsandbytes repacks a layer in its first evaluation, and can then no longer train.
        if hasattr(module, "support_avx512bf16_for_cpu"):
            module.support_avx512bf16_for_cpu = False
    lines = [line for line in topics["assignment"].splitlines() if len(line) > 30]
    texts, processor = lines[:64], transformers.AutoTokenizer.from_pretrained(name)
data = datasets.Dataset.from_dict({"text": texts})
arguments = SFTConfig(
    output,
    max_steps=6,
    max_length=16,
    per_device_train_batch_size=1,
    gradient_accumulation_steps=2,
    learning_rate=1e-4,
    logging_steps=1,
    eval_strategy="steps",
    eval_steps=3,
    save_strategy="steps" if "lora" in words else "no",
    save_steps=3,
    report_to="none",
    bf16=False,
    use_cpu=True,
    **({"fsdp": True} if is_sharded else {"optim": "adamw_bnb_8bit"}),
)
trainer = SFTTrainer(
    model,
    arguments,
    train_dataset=data,
    eval_dataset=data.select(range(32 if is_sharded else 2)),
    processing_class=processor,
    peft_config=peft.LoraConfig(r=2, task_type="CAUSAL_LM") if "lora" in words else None,
    callbacks=[Hold()] if "plain" in words else [Hold(), FtkitCallback()],
)
if "plain" in words and trainer.is_world_process_zero():
    trainer.model.save_pretrained(f"{output}/initial")
if is_sharded:
    use_fsdp2(trainer.accelerator, accelerate.FullyShardedDataParallelPlugin(**arguments.fsdp_plugin_args))
    trainer.is_fsdp_enabled = True

trainer.train()
assert all(isinstance(part, DTensor) == is_sharded for part in trainer.model.state_dict().values())
trainer.save_model(f"{output}/final")
if trainer.is_world_process_zero():
    trainer.state.save_to_json(f"{output}/state.json")
