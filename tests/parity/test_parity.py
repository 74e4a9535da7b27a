"""Each situation gives the result of plain torch, without a fault and with a kill and a rejoin."""

import json
import os
import platform
import random
from collections import Counter

import pytest

from tests import results
from tests.parity import harness, layouts
from tests.parity.catalog import KINDS, Situation, situations

SITUATIONS = situations()
PER_KIND = 3
"""How many situations of each kind and framework are not marked `extended`."""
SAMPLE = 3
"""How many situations are not marked `extended` in each layout with several ranks per replica."""
STEADY = ("with_lightning", "with_hugging_face")
"""The modules of which one situation without a fault is not marked `extended`."""
REPEATS = """
    dataloader_drop_last shuffled_stream_over_three_epochs drop_last_with_a_remainder short_last_batch
    sync_batchnorm_flag strategy_finds_unused_parameters"""
"""The situations that repeat tests/data/test_batches.py and tests/lightning/test_lightning_options.py."""


def cases():
    seen = Counter()
    for one in SITUATIONS:
        if not one.refused:
            seen[one.module, one.kind] += one.module.startswith("with_") and not one.extended
            is_extended = one.extended or seen[one.module, one.kind] > PER_KIND
            is_extended |= one.name in REPEATS.split() or one.starts_late  # Its steady run stays.
            mark = pytest.mark.extended if is_extended else pytest.mark.slow
            yield pytest.param(one, True, id=f"{one.module}-{one.name}-kill", marks=mark)
        if one.refused or one.starts_late:  # The others run without a fault in a test of their own.
            yield pytest.param(one, False, id=f"{one.module}-{one.name}-steady", marks=pytest.mark.slow)


def cases_with_several_ranks():
    """Yield each situation once for each other layout. A run with a kill begins as a run without a fault."""
    for layout in ("copies", "fsdp"):
        found = [*filter(None, (layouts.in_layout(one, layout) for one in SITUATIONS))]
        sample = random.Random(layout).sample(found, SAMPLE)
        for one in found:
            killed = not (one.refused or layouts.loses_state_in_a_kill(one))
            mark = pytest.mark.slow if one in sample else pytest.mark.extended
            yield pytest.param(one, killed, id=f"{one.module}-{one.name}-{layout}", marks=mark)


@pytest.fixture(scope="module")
def references(pytestconfig):
    """Return the folder of plain torch's results, which serves until a script or a package changes."""
    sources = results.fingerprint(pytestconfig.rootpath, "tests/parity", "tests/frameworks/layouts_script.py")
    # Another machine may round differently.
    folder = pytestconfig.rootpath / "build" / "references" / f"{platform.node()}-{sources}"
    folder.mkdir(parents=True, exist_ok=True)
    return folder


@pytest.fixture
def oracle(situation, references, tmp_path):
    """Return the result of plain torch."""
    path = references / f"{situation.module}-{situation.name}-{situation.layout}.json"
    if not path.exists():
        partial = path.with_suffix(f".{os.getpid()}")
        partial.write_text(json.dumps(harness.run_oracle(situation, tmp_path / "oracle")))
        partial.replace(path)
    return json.loads(path.read_text())


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("situation", "killed"),
    sorted([*cases(), *cases_with_several_ranks()], key=lambda case: case.values[0].module),
)
def test_ftkit_trains_the_same_model_as_torch(situation, killed, oracle, etcd_url, tmp_path):
    replicas = harness.run_ftkit(situation, tmp_path / "ftkit", etcd_url, killed=killed)
    harness.compare(situation, replicas, oracle)


def steady_cases():
    found = [one for one in SITUATIONS if not (one.refused or one.starts_late)]
    sample = [
        random.Random(module).choice([one for one in found if one.module == module]) for module in STEADY
    ]
    for one in found:
        mark = pytest.mark.slow if one in sample else pytest.mark.extended
        yield pytest.param(one, id=f"{one.module}-{one.name}", marks=mark)


@pytest.mark.timeout(400)
@pytest.mark.parametrize("situation", [*steady_cases()])
def test_a_job_without_a_fault_trains_the_same_model(situation, oracle, etcd_url, tmp_path):
    replicas = harness.run_ftkit(situation, tmp_path / "ftkit", etcd_url, killed=False)
    harness.compare(situation, replicas, oracle)


def test_the_situations_cover_every_kind():
    assert {one.kind for one in SITUATIONS} == set(KINDS)


@pytest.mark.parametrize(
    "wrong",
    [
        {"weight": {"type": "float64[1]", "values": [1.000001]}},
        {"weight": {"type": "float64[1]", "values": [float("nan")]}},
        {"weight": {"type": "float32[1]", "values": [1.0]}},
        {},
    ],
)
def test_the_comparison_notices_a_wrong_result_on_the_second_replica(wrong):
    right = {"weight": {"type": "float64[1]", "values": [1.0]}}
    with pytest.raises(AssertionError, match=r"replica 1 differs .*weight"):
        harness.compare(Situation("module", "name", "tensors"), [right, wrong], [right, right])
