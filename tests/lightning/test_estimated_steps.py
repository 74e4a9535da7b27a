"""`estimated_stepping_batches` stays what it is under DDP while a replica is absent."""

import pytest
import torch

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

lightning = pytest.importorskip("lightning", reason="needs the extra `lightning`")


@pytest.mark.parametrize(
    ("options", "planned"),
    [
        ({}, 12),
        ({"accumulate_grad_batches": 4}, 4),
        ({"limit_train_batches": 8}, 12),
        ({"limit_train_batches": 0.5}, 6),
    ],
)
def test_the_estimate_assumes_the_expected_replicas_in_every_step(
    etcd_url, job, fork_server, options, planned
):
    """Scripts read it in each step as the end of a cosine, such as that of a teacher's momentum."""
    from ftkit.lightning import FtkitStrategy

    estimates = set()

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)

        def training_step(self, batch):
            estimates.add(self.trainer.estimated_stepping_batches)
            return self.layer(batch).sum()

        def configure_optimizers(self):
            estimates.add(self.trainer.estimated_stepping_batches)
            return torch.optim.SGD(self.parameters(), 0.01)

    original = lightning.Trainer.estimated_stepping_batches
    strategy = FtkitStrategy(
        etcd=etcd_url, job=job, expected_replicas=2, join_timeout=0.2, handle_sigterm=False
    )
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(accelerator="cpu", max_epochs=2, strategy=strategy, **quiet, **options)
    trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(12, 1)))
    assert estimates | {trainer.estimated_stepping_batches} == {planned}
    assert lightning.Trainer.estimated_stepping_batches is original
