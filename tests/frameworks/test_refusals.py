"""An adapter's refusal ends the script with the exit code that tells a launcher not to restart it."""

from __future__ import annotations

import subprocess
import sys

import pytest

from ftkit.errors import FINAL_EXIT

TRAINER = """
import torch
from transformers import Trainer, TrainingArguments
from ftkit.transformers import FtkitCallback
arguments = TrainingArguments("out", use_cpu=True, save_on_each_node=True)
Trainer(torch.nn.Linear(1, 1), arguments, callbacks=[FtkitCallback()])
"""

IN_A_GROUP = """
from ftkit.process.exit_code import install_exit_code
install_exit_code()
import torch.distributed as dist
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)  # this wraps the exception hook
from ftkit.accelerate import Accelerator
Accelerator(fsdp_plugin=1)
"""

SCRIPTS = [
    pytest.param(IN_A_GROUP, id="accelerate"),
    pytest.param(TRAINER, id="transformers", marks=pytest.mark.extended),
    *(
        pytest.param(
            f"from {module} import FtkitStrategy; FtkitStrategy(start_method='spawn')",
            id=module,
            marks=pytest.mark.extended,
        )
        for module in ("ftkit.lightning", "ftkit.lightning.fabric")
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize("script", SCRIPTS)
def test_an_option_that_is_refused_before_a_manager_exists_is_final(script, tmp_path):
    """Every restart would be refused again, and would hold the job's machines meanwhile."""
    ended = subprocess.run([sys.executable, "-c", script], cwd=tmp_path, capture_output=True, check=False)
    assert b"ConfigError" in ended.stderr
    assert ended.returncode == FINAL_EXIT
