"""A loader whose parts keep their own position resumes at the job's position."""

import pytest
from torch.utils.data import ChainDataset, DataLoader, IterableDataset

from tests.data.jobs import Script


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


@pytest.mark.parametrize("way", ["object", "methods", "functions", "nested"])
def test_a_stream_in_the_state_does_not_seek_twice(tmp_path, way):
    seen = []
    for stop in (2, None):
        stream = Seeking()
        loader = DataLoader(ChainDataset([stream]) if way == "nested" else stream, 2)
        script = Script(loader, stop=stop, checkpoint_dir=tmp_path)
        if way in ("object", "nested"):
            script.manager.register_state({"stream": stream})
        else:
            load = stream.load_state_dict if way == "methods" else lambda s, to=stream: to.load_state_dict(s)
            script.manager.register_state_dict_fn("stream", load, stream.state_dict)
        seen += script.run()
    assert seen == [*range(12)] * 2
