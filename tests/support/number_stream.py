"""A stream of numbers for the tests of replays."""

import random

from torch.utils.data import IterableDataset


class Numbers(IterableDataset):
    def __init__(self, numbers, noise=0.0):
        self.numbers, self.noise = numbers, noise

    def __iter__(self):
        return (number + self.noise * random.Random().random() for number in self.numbers)
