"""Run the tests in torchft's wheel under the switch, each in a forked process, and print their verdicts.

    python -m tests.torchft.suite FOLDER [PATTERN]

FOLDER is the target of `pip install --no-deps --target`. Only tests and their helpers are imported from it.
This harness translates torchft's private names and its fault hook, and nothing else. Each line of the output
is a JSON list of a test's name, its verdict and the error. The tests name several fixed addresses, so run
them in a network namespace.
"""

import contextlib
import copy
import faulthandler
import importlib
import json
import multiprocessing
import os
import re
import signal
import subprocess
import sys
import unittest
from functools import partial
from importlib.machinery import PathFinder
from pathlib import Path
from types import SimpleNamespace

import psutil
import torch

import ftkit.torchft
from ftkit.errors import GroupError
from ftkit.etcd.embedded import Embedded
from ftkit.groups.work import FailedWork
from ftkit.torchft import groups
from ftkit.torchft.refusals import refusal

LIMIT_S = 90.0
HELPERS = ("_test", "_test_utils", "checkpointing.http_transport_bench")
"""The wheel's modules that serve only its tests."""


REGRESSION = "diloco_regression_test"
"""This module compares with files that the wheel lacks. `record_fixtures` lets torchft itself write them."""


def record_fixtures(folder):
    (folder / "test_fixtures").mkdir()
    variables = os.environ | {"WRITE_FIXTURE": "true", "PYTHONPATH": str(folder)}
    command = [sys.executable, "-m", "unittest", f"torchft.{REGRESSION}"]
    subprocess.run(command, env=variables, check=True, stdout=sys.stderr, timeout=7 * LIMIT_S)


def translate_fault_hook(torchft):
    class FakeProcessGroupWrapper(torchft.ProcessGroupWrapper):
        def __init__(self, pg):
            super().__init__(pg=pg)

        def report_future_error(self, error):
            def fail_once(*_, **__):
                del self._group.allreduce
                return FailedWork(GroupError(str(error)))

            self._group.allreduce = fail_once

    return {"FakeProcessGroupWrapper": FakeProcessGroupWrapper}


def translate_state_of_diloco(torchft):
    """Let `Manager._manager_state_dict` return DiLoCo's global state in torchft's layout."""
    of_manager, create = {}, torchft.DiLoCo.__init__

    def in_layout(parameters):
        fragments = {
            f"StreamingDiLoCoFragment_{number}": {
                "original_parameters": {
                    name.removeprefix(f"{number}."): view
                    for name, view in zip(part.names, parameters.views(number), strict=True)
                },
                "outer_optimizer": parameters.optimizer.state_dict()[number],
            }
            for number, part in enumerate(parameters.fragments)
        }
        return {"user": copy.deepcopy(fragments)}

    def note(diloco, manager, *first, **given):
        """Keep the state of each round. ftkit's background thread may be a round ahead of the script."""
        create(diloco, manager, *first, **given)
        earlier, apply = {}, diloco._round.apply
        of_manager[manager] = diloco, earlier

        def keep_and_apply(**options):
            earlier[diloco._round.number] = in_layout(diloco._global)
            apply(**options)

        diloco._round.apply = keep_and_apply

    def state(manager):
        diloco, earlier = of_manager[manager]
        if not diloco._begun:
            diloco._hold_global()
        with diloco._round.still():
            return earlier.get(manager.current_step()) or in_layout(diloco._global)

    torchft.DiLoCo.__init__, torchft.Manager._manager_state_dict = note, state


def translate_state_of_transport(torchft):
    """Show in torchft's private attributes which step an `HTTPTransport` serves."""

    kind = torchft.HTTPTransport
    kind._step = property(lambda self: -1 if self._served is None else self._served)
    kind._disallowed = property(lambda self: self._served is None)
    kind._checkpoint_lock = property(lambda self: SimpleNamespace(w_locked=lambda: self._disallowed))


def call_through(module, name, *first, **given):
    return getattr(module, name)(*first, **given)


def translate(folder):
    """Turn the switch on, and let its modules find the tests in `folder` and the translated names."""
    ftkit.torchft.install()
    import torchft

    names = translate_fault_hook(torchft) | {"_time": lambda _: contextlib.nullcontext()}
    # The tests replace these two, so that `create_store_client` connects to nothing.
    for name in ("TCPStore", "PrefixStore"):
        names[name] = getattr(groups, name)
        setattr(groups, name, partial(call_through, torchft.process_group, name))
    names |= {"_DummyWork": groups.Works, "_ErrorSwallowingWork": groups.Works}
    translate_state_of_diloco(torchft)
    translate_state_of_transport(torchft)

    def find(name):
        """Let any other private name be imported, so that only the tests that use it fail."""
        if name.startswith("_") and not name.startswith(("__", "_test")):
            return type(name, (), {"__init__": refusal(name, "it is private")})
        return ftkit.torchft.__getattr__(name)

    for name in ftkit.torchft.MODULES:
        vars(sys.modules[f"torchft.{name}"]).update(names, __getattr__=find)
    sys.meta_path.append(OnlyTests(folder))
    sys.path.append(str(folder))  # This is for `parameterized`.


class OnlyTests:
    """Imports the wheel's tests, and none of the code that they were written for."""

    def __init__(self, folder):
        self.folder = folder

    def find_spec(self, name, *_):
        package, _, inner = name.partition(".")
        if package == "torchft" and (inner.endswith("_test") or inner in HELPERS):
            return PathFinder.find_spec(name, [str(self.folder.joinpath(*name.split(".")[:-1]))])
        return None


def tests_of(suite):
    for item in suite:
        yield from tests_of(item) if isinstance(item, unittest.TestSuite) else [item]


def run(test):
    """Run a test in this process, and return its verdict and the error or the reason for skipping it."""
    if re.search(f"local_sgd_integ_test|{REGRESSION}", test.id()):
        # Its threads would race to create torch's default group.
        torch.distributed.init_process_group(
            "gloo", store=torch.distributed.HashStore(), rank=0, world_size=1
        )
    result = unittest.TestResult()
    unittest.TestSuite([test]).run(result)
    for _, text in result.errors + result.failures:
        print(text, file=sys.stderr)
        return "fail", re.findall(r"^[\w.]+(?:: .*)?$", text, re.MULTILINE)[-1][:200]
    return ("skip", result.skipped[0][1]) if result.skipped else ("pass", "")


def run_forked(test, log):
    """Run a test with its output in the file `log`, and end all processes that it has left behind."""
    own, childs = multiprocessing.Pipe(duplex=False)
    if not (pid := os.fork()):
        try:
            with open(log, "wb") as file:
                os.dup2(file.fileno(), 1)
                os.dup2(file.fileno(), 2)
            faulthandler.dump_traceback_later(LIMIT_S - 1)
            childs.send(run(test))
            signal.pause()  # Its children can be found only while it lives.
        finally:
            os._exit(1)
    childs.close()
    try:
        verdict = own.recv() if own.poll(LIMIT_S) else ("fail", f"no result within {LIMIT_S:g} s")
    except EOFError:
        verdict = "fail", "the process has died"
    for process in [*psutil.Process(pid).children(recursive=True), psutil.Process(pid)]:
        with contextlib.suppress(psutil.Error):
            process.kill()
    os.waitpid(pid, 0)
    return verdict


def main():
    folder, pattern = Path(sys.argv[1]), "".join(sys.argv[2:])
    if not (folder / "test_fixtures").exists():
        record_fixtures(folder)
    translate(folder)
    importlib.import_module("torch._dynamo")  # torch would import it within the time limits of some tests.
    with Embedded():  # All lighthouses then share one server.
        for path in sorted(folder.glob("torchft/**/*_test.py")):
            name = ".".join(path.relative_to(folder / "torchft").with_suffix("").parts)
            try:
                module = importlib.import_module(f"torchft.{name}")
            except ImportError as error:
                for method in re.findall(r"def (test_\w+)", path.read_text(encoding="utf-8")):
                    print(json.dumps([f"{name}.{method}", "fail", repr(error)[:200]]), flush=True)
                continue
            for test in tests_of(unittest.defaultTestLoader.loadTestsFromModule(module)):
                title = test.id().removeprefix("torchft.")
                if title.startswith(f"{name}.") and re.search(pattern, title):
                    print(json.dumps([title, *run_forked(test, f"{title}.txt")]), flush=True)


if __name__ == "__main__":
    main()
