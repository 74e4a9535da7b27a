"""Ordinary training scripts, each of which must give the same result with ftkit as with plain torch.

To add a situation, write a function that takes a `Run`, trains, and returns tensors or numbers by name:

    @situation(kind="tensors")
    def frozen_first_layer(run):
        model = mlp()
        model[0].requires_grad_(False)
        return Loop(run, model).train()

`tests.parity.catalog.Situation` describes the options of the decorator. To run one situation:

    pytest tests/parity -m '' -k frozen_first_layer
"""

import os

# The Hugging Face libraries read these variables when they are imported.
os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1", HF_DATASETS_DISABLE_PROGRESS_BARS="1")
