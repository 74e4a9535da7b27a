"""Real architectures from `transformers`, which compute their whole step."""

from __future__ import annotations

import importlib
from typing import Any

import torch
import transformers
from torch import nn

from scripts.bench.workloads.base import Workload

TOKENS = 32
SWITCH = {
    "vocab_size": 5000,
    "d_model": 128,
    "d_kv": 32,
    "num_heads": 4,
    "d_ff": 256,
    "num_experts": 32,
    **dict.fromkeys(("num_layers", "num_sparse_encoder_layers"), 4),
    **dict.fromkeys(("num_decoder_layers", "num_sparse_decoder_layers"), 4),
    "decoder_start_token_id": 0,
}
"""A Switch Transformer with 18 million parameters in about 600 tensors.

Each expert has tensors of its own, whereas most mixtures in `transformers` stack those of a layer. The router
sends a token to one expert, so each step leaves different tensors without a gradient.
"""


class Architecture(Workload):
    """The pretrained distilgpt2, LoRA on it, or a mixture of experts, with AdamW."""

    def __init__(self, flags: Any) -> None:
        if flags.model == "moe":
            config = transformers.SwitchTransformersConfig(**SWITCH)
            self.model = transformers.AutoModelForSeq2SeqLM.from_config(config)
        else:
            self.model = transformers.AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2").train()
        if flags.model == "lora":
            peft = importlib.import_module("peft")
            self.model = peft.get_peft_model(self.model, peft.LoraConfig(r=8, target_modules="all-linear"))
        trained = [weight for weight in self.model.parameters() if weight.requires_grad]
        self.optimizer = torch.optim.AdamW(trained, lr=1e-5, fused=True)
        self._tokens = torch.Generator().manual_seed(flags.number)

    def loss(self, model: nn.Module, batch: None) -> Any:
        """Return the loss of one sequence of random tokens."""
        tokens = torch.randint(self.model.config.vocab_size, (1, TOKENS), generator=self._tokens)
        return model(tokens, labels=tokens).loss
