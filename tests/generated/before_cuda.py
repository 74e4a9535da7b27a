"""Keep a fork server's imports from initializing CUDA, which its children could then not use."""

import sys

import torch

# transformers imports these packages if they are installed, and they inspect the GPUs. No script needs them.
sys.modules.update(dict.fromkeys(("bitsandbytes", "peft", "torchao")))
# The caller has found GPUs already.
torch.cuda.is_available = lambda: True
