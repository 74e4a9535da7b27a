"""Run a command in a network that has only loopback, so that no mistake can reach a real service."""

import subprocess

import pytest

_PREFIX = ("unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh")


def isolated(*command):
    """Return the isolated form of a command, or skip the test if this machine has none."""
    if subprocess.run(["env", *_PREFIX, "true"], check=False).returncode:
        pytest.skip("needs iproute2, and the right to create a network namespace")
    return [*_PREFIX, *command]
