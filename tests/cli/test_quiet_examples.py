"""A right script gets no warning, although one of its replicas imports slowly."""

import importlib.util
import logging
from pathlib import Path

import pytest

from tests.support.alarms import false_alarms, mark
from tests.support.ported_examples import EXAMPLES, PORTED

ROOT = Path(__file__).parents[2]
WRAPPER = """
import os, runpy, sys, time
sys.path.append({root!r})
from tests.support.alarms import mark
mark()
time.sleep(12 * int(os.environ["FTKIT_REPLICA_INDEX"]))
sys.path.insert(0, os.path.dirname({script!r}))
sys.argv += ["--steps", "20"] * {script!r}.endswith("train_lm.py")
runpy.run_path({script!r}, run_name="__main__")
"""
NEEDS = {"finetuning": "transformers", "forecasting": "pytorch_forecasting", "ignite": "ignite"}


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", PORTED)
def test_an_example_gets_no_warning(start, tmp_path, name):
    if importlib.util.find_spec(NEEDS.get(name, "torch")) is None:
        pytest.skip(f"{NEEDS[name]} is not installed")
    script = EXAMPLES / f"{name}.py"
    (tmp_path / "train.py").write_text(WRAPPER.format(root=str(ROOT), script=str(script)))
    job = start("launch", "--groups", 2, "--checkpoint-dir", "checkpoints", "--", "train.py")
    code, text = job.wait(500), job.text
    assert code == 0, text
    assert false_alarms(text, has_faults=False) == [], text
    assert "does not use ftkit" not in text
    assert "all 2 replicas ended well" in text


def test_a_warning_is_noticed_and_only_a_fault_excuses_it(capfd, request):
    create = logging.getLogRecordFactory()
    request.addfinalizer(lambda: logging.setLogRecordFactory(create))
    mark()
    for name, text in (("ftkit.a", "planted"), ("ftkit.b", "b is dead: SIGKILL"), ("library", "other")):
        logging.getLogger(name).warning(text)
    output = capfd.readouterr().err + "12:00 keeper of a: WARNING: from a keeper"
    assert false_alarms(output, has_faults=True) == ["planted", "from a keeper"]
    assert "b is dead: SIGKILL" in false_alarms(output, has_faults=False)
