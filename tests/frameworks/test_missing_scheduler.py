"""ftkit warns of a scheduler outside the state only if the script has one."""

import pytest

from tests.generated.job import IMPORTS
from tests.runtime import warm
from tests.support.alone import run_alone

SETUPS = {
    "plain": """
manager = ftkit.Manager()
model, optimizer = ftkit.prepare(manager, model, optimizer)
""",
    "accelerate": """
from ftkit.accelerate import Accelerator
accelerator = Accelerator(cpu=True)
manager = accelerator.manager
model, optimizer = accelerator.prepare(model, optimizer)
""",
    "fabric": """
from lightning import Fabric
from ftkit.lightning.fabric import FtkitStrategy
fabric = Fabric(accelerator="cpu", devices=1, strategy=FtkitStrategy())
fabric.launch()
manager = fabric.strategy.manager
model, optimizer = fabric.setup(model, optimizer)
""",
}
SCRIPT = """
import torch, ftkit
from ftkit.manager import state_of
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD([dict(params=model.parameters(), initial_lr=0.1)], 0.1)
{setup}
if {has_scheduler}:
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
manager.join()
state_of(manager).save()
"""


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("front", "has_scheduler"),
    [
        pytest.param("plain", False, marks=pytest.mark.slow),
        pytest.param("plain", True, marks=pytest.mark.slow),
        pytest.param("accelerate", True, marks=pytest.mark.extended),
        pytest.param("fabric", True, marks=pytest.mark.extended),
    ],
)
def test_a_scheduler_on_a_prepared_optimizer_is_reported_but_a_base_rate_is_not(
    front, has_scheduler, tmp_path
):
    with warm.forking(IMPORTS[front]):
        ran = run_alone(SCRIPT.format(setup=SETUPS[front], has_scheduler=has_scheduler), tmp_path)
    assert ran.returncode == 0, ran.stderr
    assert ("the scheduler is not in the replicated state" in ran.stderr) == has_scheduler
