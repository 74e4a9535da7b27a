"""Data that keeps its own position."""

from torch.utils.data import IterableDataset


class Seeking(IterableDataset):
    start = at = 0

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.start = state["at"]

    def __iter__(self):
        for number in range(self.start, 12):
            self.at = number + 1
            yield number
