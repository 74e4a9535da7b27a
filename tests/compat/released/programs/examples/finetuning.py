"""Fine-tune a language model with Hugging Face's Trainer, on Python's own manual.

The lines marked `# ftkit` make the script fault tolerant. Without --model, it trains a tiny model with
random weights and downloads nothing.

pip install '.[local,transformers]'
ftkit launch --groups 2 -- examples/finetuning.py --model distilbert/distilgpt2
"""

import argparse
from pydoc_data.topics import topics

from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    GPT2Config,
    Trainer,
    TrainingArguments,
    set_seed,
)

from ftkit.transformers import FtkitCallback  # ftkit

parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
parser.add_argument("--model", help="a pretrained model: its name on the Hub, or a folder")
args = parser.parse_args()

set_seed(1)
text = "\n".join(topics.values())[:200_000]
if args.model:
    tokens = AutoTokenizer.from_pretrained(args.model)(text)["input_ids"]
    model = AutoModelForCausalLM.from_pretrained(args.model)
else:
    tokens = list(text.encode())
    small = {"n_positions": 64, "n_embd": 32, "n_layer": 2, "n_head": 2}
    letters = {"vocab_size": 256, "bos_token_id": None, "eos_token_id": None}
    model = AutoModelForCausalLM.from_config(GPT2Config(**small, **letters))
pieces = [tokens[at : at + 64] for at in range(0, 512 * 64, 64)]
data = [{"input_ids": piece, "labels": piece} for piece in pieces]

trainer = Trainer(
    model,
    TrainingArguments(
        "finetuned",
        num_train_epochs=2,
        per_device_train_batch_size=8,
        learning_rate=1e-4 if args.model else 1e-2,
        warmup_steps=5,
        logging_steps=10,
        save_strategy="epoch",
        eval_strategy="epoch",
        report_to="none",
        use_cpu=True,
    ),
    train_dataset=data[:448],
    eval_dataset=data[448:],
    callbacks=[FtkitCallback(planned_world_size=2)],  # ftkit
)
result = trainer.train()
print("steps:", result.global_step, "loss:", trainer.evaluate()["eval_loss"])
