"""A warning about the result reaches the console exactly once, and all other records obey the script."""

import ast
import logging
import subprocess
import sys
from pathlib import Path

import pytest

import ftkit
from ftkit.telemetry import audible

SCRIPT = """
import logging, logging.config, os, sys
from ftkit.telemetry import audible

root, early = logging.root, audible.ResultLogger("ftkit.data.discovery.division")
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
    if not os.fork():
        set_up()
        audible.listeners.append(lambda record: print("result of", name, flush=True))
        early.warning(audible.AboutResult("early %s."), name)
        audible.ResultLogger("ftkit.lightning.loaders").warning(audible.AboutResult("late %s."), name)
        early.warning("plain %s.", name)
        early.info("detail")
        sys.stdout.flush()
        os._exit(0)
    os.wait()
    print("ran", name, flush=True)
"""


def test_only_a_warning_about_the_result_is_shown_under_any_configuration_of_logging():
    """Hydra calls `dictConfig`, which disables all loggers that exist by then."""
    run = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, check=True)
    cases = [line.removeprefix("ran ") for line in run.stdout.splitlines() if line.startswith("ran ")]
    said = run.stdout + run.stderr
    assert len(cases) == 12
    for case in cases:
        texts = (f"early {case}.", f"late {case}.", f"result of {case}\n", f"plain {case}.")
        is_wanted = case in ("nothing", "basic", "stdout", "cut")
        assert [said.count(text) for text in texts] == [1, 1, 2, is_wanted], (case, said)
    assert "detail" not in said


def test_a_filter_on_its_logger_silences_a_warning_about_the_result(monkeypatch, caplog, capsys):
    heard, logger = [], audible.ResultLogger("ftkit.filtered")
    monkeypatch.setattr(audible, "listeners", [heard.append])
    logger.addFilter(lambda record: "known" not in record.msg)
    logger.warning(audible.AboutResult("known"))
    logger.warning(audible.AboutResult("new"))
    assert [(record.msg, record.pathname) for record in caplog.records] == [("new", __file__)]
    assert capsys.readouterr().err == "new\n"
    assert len(heard) == 2, "the job's report still has both"


def test_a_manager_leaves_the_class_of_all_loggers_alone(monkeypatch):
    monkeypatch.setenv("FTKIT_ALONE", "1")
    with ftkit.Manager(handle_sigterm=False):
        loggers = [one for name, one in logging.root.manager.loggerDict.items() if name.startswith("ftkit.")]
        assert {*map(type, loggers)} <= {logging.Logger, logging.PlaceHolder}


def may_warn_about_the_result(source: str) -> bool:
    """Return whether a module passes anything but its own plain texts to `logger.warning`."""
    tree, texts = ast.parse(source), ast.Constant | ast.JoinedStr | ast.BinOp
    assignments = (node for node in tree.body if isinstance(node, ast.Assign))
    plain = {ast.unparse(node.targets[0]) for node in assignments if isinstance(node.value, texts)}
    calls = (node for node in ast.walk(tree) if isinstance(node, ast.Call) and node.args)
    firsts = (call.args[0] for call in calls if ast.unparse(call.func) == "logger.warning")
    num_plain = sum(isinstance(one, texts) or ast.unparse(one) in plain for one in firsts)
    return num_plain < source.count("logger.warning")


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ('A = "a"\nlogger.warning(A)\nlogger.warning("b")', False),
        ('A = AboutResult("a")\nlogger.warning(A)', True),
        ("def warn(text): logger.warning(text)", True),
        ("warn = cache(logger.warning)", True),
    ],
)
def test_the_check_sees_a_text_from_elsewhere(source, expected):
    assert may_warn_about_the_result(source) == expected


def test_each_module_that_may_warn_about_the_result_has_a_logger_that_shows_it():
    sources = {path: path.read_text(encoding="utf-8") for path in Path(ftkit.__file__).parent.rglob("*.py")}
    plain = {path: text for path, text in sources.items() if "\nlogger = logging.getLogger(" in text}
    assert [path for path, text in plain.items() if may_warn_about_the_result(text)] == []
