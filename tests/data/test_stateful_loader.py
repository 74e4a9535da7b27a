"""torchdata's `StatefulDataLoader` resumes at the job's position, however the script saves it."""

import pytest
import torch
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

from ftkit.errors import ConfigError
from tests.data.jobs import Script
from tests.support.seeking import Seeking

pytestmark = pytest.mark.filterwarnings("ignore:.*set_vital", "ignore:.*fork")

KINDS = ["shuffled", "distributed", "stream"]


def make(kind, **options):
    if kind == "stream":
        return StatefulDataLoader(Seeking(), 2, **options)
    if kind == "distributed":
        return StatefulDataLoader(
            range(12), 2, sampler=StatefulDistributedSampler(range(12), 1, 0), **options
        )
    torch.manual_seed(0)
    return StatefulDataLoader(range(12), 2, shuffle=True, **options)


def without_ftkit(loader, epochs):
    return [x for _ in range(epochs) for batch in loader for x in batch.tolist()]


@pytest.mark.parametrize(
    "options",
    [
        {},
        *(pytest.param({"num_workers": 1, "persistent_workers": p}, marks=pytest.mark.slow) for p in (0, 1)),
    ],
)
@pytest.mark.parametrize("kind", KINDS)
def test_the_loader_may_be_part_of_the_state(tmp_path, kind, options):
    seen = []
    for stop in (8, None):
        loader = make(kind, **options)
        script = Script(loader, stop=stop, fails=[1, 5], state={"raw": loader}, checkpoint_dir=tmp_path)
        script.manager.register_state({"prepared": script.loader})
        seen += script.run(3)
    assert seen == without_ftkit(make(kind), 3)


@pytest.mark.parametrize("loads_early", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_its_state_dict_holds_the_committed_position(tmp_path, kind, loads_early):
    saved, loader = make(kind), make(kind)
    seen = Script(saved, stop=2, checkpoint_dir=tmp_path).run(1)
    if loads_early:
        loader.load_state_dict(saved.state_dict())
    script = Script(loader)
    if not loads_early:
        script.loader.load_state_dict(saved.state_dict())
    assert seen + script.run(1) == without_ftkit(make(kind), 1)


def test_the_position_of_an_unprepared_loader_is_refused():
    script = Script(make("shuffled"))
    with script.manager, pytest.raises(ConfigError, match="one rank"):
        script.loader.load_state_dict(make("shuffled").state_dict())
