"""Run torchft's tests and programs where they can reach nothing but this test's own processes."""

import sys

import pytest

from tests.deploy.offline import offline


@pytest.fixture(scope="session")
def python_offline():
    """Return a function that runs Python in a new sandbox with only loopback, and returns its output."""

    def run(folder, packages, *arguments):
        with offline(folder, packages) as box:
            # The embedded etcd must not be the one of the whole machine.
            box.env |= {"TMPDIR": box.env["HOME"], "OMP_NUM_THREADS": "1"}
            # torchft gives its peers the host's name.
            named = ("unshare", "--uts", "sh", "-c", 'hostname localhost && exec "$@"', "sh")
            return box.run(*named, sys.executable, *arguments).stdout

    return run
