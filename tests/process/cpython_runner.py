"""Run one of CPython's test modules in the middle of a training, and store the result of each test.

The arguments are the module, and either `ftkit` or `torch`.
"""

import json
import os
import sys
import tempfile
import unittest
from contextlib import ExitStack
from pathlib import Path


class Result(unittest.TextTestResult):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.outcomes = {}

    def startTest(self, test):
        super().startTest(test)
        self.outcomes[test.id()] = "passed"


def run(module):
    tests = unittest.defaultTestLoader.loadTestsFromName(f"test.{module}")
    result = unittest.TextTestRunner(resultclass=Result, verbosity=2).run(tests)
    for kind in ("skipped", "failures", "errors"):
        result.outcomes |= {getattr(test, "test_case", test).id(): kind for test, _ in getattr(result, kind)}
    return result.outcomes


def main(module, system):
    import torch  # Each spawned child imports this file.

    model = torch.nn.Linear(1, 1)
    optimizer, path = torch.optim.SGD(model.parameters()), Path(f"{system}.json").absolute()
    with ExitStack() as opened:
        # The user's embedded etcd is in another network, so this one needs its own folder.
        folder = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        os.environ["TMPDIR"] = opened.enter_context(folder)
        if system == "ftkit":
            import ftkit

            manager = opened.enter_context(ftkit.Manager(etcd="embedded", job="cpython", lease_ttl=30))
            model, optimizer = ftkit.prepare(manager, model, optimizer)
        for step in range(4):
            model(torch.ones(1)).backward()
            optimizer.step()
            if step == 1:
                path.write_text(json.dumps(run(module)))
        assert system == "torch" or optimizer.committed, "the training goes on"


if __name__ == "__main__":
    main(*sys.argv[1:])
