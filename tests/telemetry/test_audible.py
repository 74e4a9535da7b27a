"""A warning reaches the console exactly once, whatever the script has done to `logging`."""

import subprocess
import sys

SCRIPT = """
import logging, logging.config, os, sys
from ftkit.telemetry import audible

root, early = logging.root, logging.getLogger("ftkit.data.checks.division")
def errors_only():
    logging.basicConfig()
    root.handlers[0].setLevel(logging.ERROR)
def filtered():
    logging.basicConfig()
    root.handlers[0].addFilter(logging.Filter("mine"))
SETUPS = {
    "nothing": lambda: None,
    "basic": logging.basicConfig,
    "stdout": lambda: logging.basicConfig(stream=sys.stdout),
    "dict": lambda: logging.config.dictConfig({"version": 1, "root": {"level": "ERROR"}}),
    "level": lambda: logging.basicConfig(level=logging.ERROR),
    "disable": lambda: logging.disable(logging.CRITICAL),
    "file": lambda: logging.basicConfig(filename=os.devnull),
    "null": lambda: root.addHandler(logging.NullHandler()),
    "cut": lambda: (logging.basicConfig(), setattr(logging.getLogger("ftkit"), "propagate", False)),
    "handler": errors_only,
    "filter": filtered,
    "resort": lambda: setattr(logging, "lastResort", None),
}
for name, set_up in SETUPS.items():
    for when in ("before", "after"):
        if not os.fork():
            for action in (set_up, audible.make_audible)[:: 1 if when == "before" else -1]:
                action()
            audible.listeners.append(lambda record: print("result of", name, when, flush=True))
            early.warning(audible.AboutResult("early %s %s."), name, when)
            logging.getLogger("ftkit.lightning.loaders").warning("late %s %s.", name, when)
            early.info("detail")
            sys.stdout.flush()
            os._exit(0)
        os.wait()
        print("ran", name, when, flush=True)
"""


def test_a_warning_is_shown_once_under_any_configuration_of_logging():
    """Hydra calls `dictConfig`, which disables all loggers that exist by then."""
    run = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, check=True)
    cases = [line.removeprefix("ran ") for line in run.stdout.splitlines() if line.startswith("ran ")]
    said = run.stdout + run.stderr
    assert len(cases) == 24
    for case in cases:
        counts = [said.count(text) for text in (f"early {case}.", f"late {case}.", f"result of {case}\n")]
        assert counts == [1, 1, 1], (case, said)
    assert "detail" not in said
