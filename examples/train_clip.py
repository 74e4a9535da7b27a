#!/usr/bin/env python3
"""Train a small CLIP-style model to match images with captions. Comments mark the lines that ftkit adds.

    FTKIT_ALONE=1 python examples/train_clip.py              one process, without an etcd
    ftkit launch --groups 3 -- examples/train_clip.py        three replicas on this machine

Each image is compared with the captions of all replicas, so a step uses one global batch regardless of the
number of replicas. If you kill a replica at any moment, the final weights are the same up to rounding. The
script generates the images and captions itself.

The script uses `global_batch_size` instead of the planned batch, because its loss needs `ftkit.all_gather`,
and no collective may run within `ftkit.parts`.
"""

import argparse
import hashlib
import itertools
import logging

import torch
from torch import nn
from torch.nn import functional

import ftkit

COLOURS = {
    "red": (1, 0, 0), "green": (0, 1, 0), "blue": (0, 0, 1), "white": (1, 1, 1),
    "yellow": (1, 1, 0), "pink": (1, 0, 1), "cyan": (0, 1, 1),
}  # fmt: skip
SHAPES = {
    "disc": lambda x, y: x**2 + y**2 < 1,
    "ring": lambda x, y: (x**2 + y**2 < 1) & (x**2 + y**2 > 0.3),
    "diamond": lambda x, y: x.abs() + y.abs() < 1,
    "cross": lambda x, y: (x.abs() < 0.3) & (y.abs() < 1) | (y.abs() < 0.3) & (x.abs() < 1),
}
ROWS, COLUMNS = {"upper": -0.5, "middle": 0.0, "lower": 0.5}, {"left": -0.5, "centre": 0.0, "right": 0.5}
SIZES = {"small": 0.35, "large": 0.55}
CHOICES = (SIZES, COLOURS, SHAPES, ROWS, COLUMNS)
WORDS = [word for choice in CHOICES for word in choice]
TEXTS = list(itertools.product(*CHOICES))
"""All captions. Each names a size, a colour, a shape and a position, such as "large red ring, lower left"."""


class Pictures(torch.utils.data.Dataset[tuple[torch.Tensor, torch.Tensor]]):
    """A dataset with a noisy image for each caption, paired with the caption's token ids."""

    def __init__(self, side: int = 16) -> None:
        axis = torch.linspace(-1, 1, side)
        self.y, self.x = torch.meshgrid(axis, axis, indexing="ij")

    def __len__(self) -> int:
        return len(TEXTS)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        size, colour, shape, row, column = TEXTS[index]
        x, y = (self.x - COLUMNS[column]) / SIZES[size], (self.y - ROWS[row]) / SIZES[size]
        picture = torch.tensor(COLOURS[colour])[:, None, None] * SHAPES[shape](x, y)
        noise = torch.randn(picture.shape, generator=torch.Generator().manual_seed(index))
        return picture + 0.2 * noise, torch.tensor([WORDS.index(word) for word in TEXTS[index]])


class TwoEncoders(nn.Module):
    """An image encoder and a text encoder that map to unit vectors in a shared space."""

    def __init__(self, width: int = 32) -> None:
        super().__init__()
        self.picture = nn.Sequential(
            nn.Conv2d(3, 16, 3, stride=2), nn.ReLU(), nn.Conv2d(16, 32, 3, stride=2), nn.ReLU(), nn.Flatten(),
            nn.Linear(32 * 9, width),
        )  # fmt: skip
        self.text = nn.Sequential(
            nn.Embedding(len(WORDS), 16), nn.Flatten(), nn.Linear(16 * len(CHOICES), 64), nn.ReLU(),
            nn.Linear(64, width),
        )  # fmt: skip
        self.sharpness = nn.Parameter(torch.tensor(2.0))

    def forward(self, pictures: torch.Tensor, texts: torch.Tensor) -> tuple[torch.Tensor, ...]:
        """Return the normalized image and text embeddings, and the scale for their dot products."""
        of_pictures, of_texts = self.picture(pictures), self.text(texts)
        return functional.normalize(of_pictures), functional.normalize(of_texts), self.sharpness.exp()


def main() -> None:
    """Parse the command line and train the model."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n\n")[0])
    parser.add_argument("--epochs", type=int, default=30, help="passes over the images (default: 30)")
    parser.add_argument("--batch-size", type=int, default=60, help="global batch size (default: 60)")
    parser.add_argument("--save", metavar="FILE", help="write the final weights to FILE")
    args = parser.parse_args()
    torch.manual_seed(0)
    torch.set_num_threads(1)
    data = Pictures()
    held_out, training = torch.utils.data.random_split(data, [60, len(data) - 60])
    model = TwoEncoders()
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)

    def state_dict() -> dict[str, object]:
        return {"model": model.state_dict(), "optimizer": steps.state_dict()}

    def load_state_dict(state: dict[str, dict[str, object]]) -> None:
        model.load_state_dict(state["model"])
        steps.load_state_dict(state["optimizer"])

    # ftkit: the manager finds the other replicas. A replica that joins receives the state registered here.
    with ftkit.Manager(load_state_dict=load_state_dict, state_dict=state_dict) as manager:
        replica = ftkit.DistributedDataParallel(manager, model)  # ftkit: averages gradients over the replicas
        steps = ftkit.Optimizer(manager, optimizer)  # ftkit: step() votes on whether to commit
        loader = ftkit.DataLoader(  # ftkit: the same global batch in each step, for any number of replicas
            manager, training, args.batch_size, global_batch_size=args.batch_size, epochs=args.epochs
        )
        for batches in loader:
            steps.zero_grad()
            for batch in batches:
                pictures, texts, sharpness = replica(*batch)
                pictures, _ = ftkit.all_gather(manager, pictures)  # ftkit: the embeddings of all replicas
                texts, _ = ftkit.all_gather(manager, texts)
                products, matches = sharpness * pictures @ texts.T, torch.arange(len(texts))
                loss = functional.cross_entropy(products, matches)
                loss = (loss + functional.cross_entropy(products.T, matches)) / 2
                (loss * loader.loss_scale).backward()
            steps.step()
            if steps.committed and manager.current_step() % 50 == 0:
                with torch.no_grad():
                    pictures, texts, _ = model(*torch.utils.data.default_collate(list(held_out)))
                found = ((pictures @ texts.T).argmax(1) == torch.arange(len(texts))).sum()
                print(f"step {manager.current_step()}: loss {loss:.3f}, finds {found} of {len(texts)} texts")
        if args.save and manager.writer:
            torch.save(model.state_dict(), args.save)
        bits = b"".join(p.detach().numpy().tobytes() for p in model.parameters())
        print(f"{manager.current_step()} steps, sha256 {hashlib.sha256(bits).hexdigest()}")


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(message)s")
    main()
