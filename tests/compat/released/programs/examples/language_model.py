"""Train a small language model from scratch, on Python's own manual. `# ftkit` marks what replicas need.

pip install '.[local]'; ftkit launch --groups 2 -- examples/language_model.py
"""

from pydoc_data.topics import topics

import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, Dataset

import ftkit  # ftkit

EPOCHS, LENGTH, WIDTH = 1, 32, 64


class Text(Dataset):
    """A dataset of text windows, each paired with the next letter at every position."""

    def __init__(self, text: str) -> None:
        self.letters = sorted(set(text))
        numbers = {letter: i for i, letter in enumerate(self.letters)}
        self.text = torch.tensor([numbers[letter] for letter in text])

    def __len__(self) -> int:
        return (len(self.text) - 1) // LENGTH

    def __getitem__(self, i: int) -> tuple[torch.Tensor, torch.Tensor]:
        at = i * LENGTH
        return self.text[at : at + LENGTH], self.text[at + 1 : at + 1 + LENGTH]


class Model(nn.Module):
    """A decoder with two layers."""

    def __init__(self, num_letters: int) -> None:
        super().__init__()
        self.letters, self.places = nn.Embedding(num_letters, WIDTH), nn.Embedding(LENGTH, WIDTH)
        layer = nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, dropout=0.0, batch_first=True)
        self.layers, self.head = nn.TransformerEncoder(layer, 2), nn.Linear(WIDTH, num_letters)

    def forward(self, letters: torch.Tensor) -> torch.Tensor:
        hidden = self.letters(letters) + self.places.weight
        return self.head(self.layers(hidden, nn.Transformer.generate_square_subsequent_mask(LENGTH)))


torch.manual_seed(0)
data = Text("\n".join(topics.values())[:40_000])
model = Model(len(data.letters))
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
loader = DataLoader(data, 16, shuffle=True)
manager = ftkit.Manager(planned_world_size=2)  # ftkit
model, optimizer, loader = ftkit.prepare(manager, model, optimizer, loader)  # ftkit
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(loader))
ftkit.prepare(manager, schedule)  # ftkit

for epoch in manager.epochs(EPOCHS):  # ftkit
    for batch in loader:
        optimizer.zero_grad()
        for letters, following in ftkit.parts(batch):  # ftkit
            loss = functional.cross_entropy(model(letters).flatten(0, 1), following.flatten())
            loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        print("epoch", epoch, "step", schedule.last_epoch, "loss", loss.item())
