import torch
from lightning.pytorch import LightningModule, Trainer

from ftkit.lightning import FtkitStrategy


class Model(LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(8, 1)

    def training_step(self, batch):
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


loader = torch.utils.data.DataLoader(torch.linspace(-1, 1, 7680).reshape(960, 8), 16)
Trainer(strategy=FtkitStrategy(planned_world_size=6), max_epochs=3).fit(Model(), loader)
