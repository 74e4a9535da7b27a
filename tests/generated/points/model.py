"""The model, its optimizer and its trace, in plain torch. The script and the oracle share them."""

from __future__ import annotations

import torch
from torch import nn

from tests.generated.points.shape import Shape

SEED, SHRINK = 7, 0.9
_MOST_UPDATES = 64


class Net(nn.Module):
    """A regression. The gradient of `tally` is the weight of each sample, and the mean of `drawn`.

    A step's second micro-batch has its own half of `tally`, because it may come from the next pass. A filler
    shares the places of the batch that it copies, and so counts as no further use.
    """

    def __init__(self, shape: Shape) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(2))
        self.tally = nn.Parameter(torch.zeros(2 * shape.samples + 1))

    def losses(self, rows: torch.Tensor) -> torch.Tensor:
        return (self.weight[0] * rows.sin() + self.weight[1] - rows.cos()).square()

    def forward(self, rows: torch.Tensor, drawn: float) -> torch.Tensor:
        is_second = self.tally.grad is not None and bool(self.tally.grad.any())
        places = rows + is_second * (len(self.tally) // 2)
        return (self.losses(rows) + self.tally[places]).mean() + self.tally[-1] * drawn

    def shrink(self) -> None:
        self.weight.data.mul_(SHRINK)


def optimizer_of(net: Net) -> torch.optim.Optimizer:
    return torch.optim.SGD(net.parameters(), lr=rate(0), momentum=0.5)


def rate(num_calls: int) -> float:
    return 0.1 / (1 + num_calls)


def extend_trace(net: Net, optimizer: torch.optim.Optimizer, epoch: int) -> None:
    """Add a row with the rate, the epoch and the gradient of `tally`."""
    if net.tally.grad is not None and net.tally.grad.any():  # A joiner creates its state with zeros.
        trace = optimizer.state[net.tally].setdefault("trace", torch.zeros(_MOST_UPDATES, len(net.tally) + 2))
        row = trace[trace[:, 0].count_nonzero()]
        row[0], row[1], row[2:] = optimizer.param_groups[0]["lr"], epoch, net.tally.grad
        net.tally.grad.zero_()  # Lightning clears it only after the next forward pass.


def result_of(net: Net, optimizer: torch.optim.Optimizer) -> dict:
    trace = optimizer.state[net.tally]["trace"]
    return {"weight": net.weight.tolist(), "trace": trace[trace[:, 0] > 0].tolist()}
