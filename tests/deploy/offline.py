"""Run Ray and SkyPilot so that they contact nothing.

Even with its usage statistics turned off, Ray asks the metadata addresses of three clouds. The settings here
prevent that in the pinned release, and the sandbox has only loopback in case they do not. As a program, this
file starts Ray and runs a script on it:

    python -m tests.deploy.offline SCRIPT ARGUMENTS...
"""

import contextlib
import json
import os
import runpy
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.deploy.programs import TOOLS
from tests.deploy.sandbox import Sandbox

ROOT = Path(__file__).parents[2]
REPORTS = "http://127.0.0.1:8099/"
"""The sandbox's own server, to which Ray would send its usage statistics."""
SETTINGS = {
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_USAGE_STATS_REPORT_URL": REPORTS,
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # Otherwise Ray finds its address through a public DNS server.
    "SKYPILOT_DISABLE_USAGE_COLLECTION": "1",
}
BOOTSTRAP = "ray_bootstrap_config.yaml"
"""Ray asks the metadata addresses only if the home folder lacks this file."""
_LINKS = ("ip", "-json", "link", "show", "up")


def installed(name, *arguments):
    """Install packages once, in a folder outside the environment, and return that folder."""
    folder = TOOLS / name
    if not folder.exists():
        TOOLS.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=TOOLS) as partial:
            pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile"]
            subprocess.run([*pip, f"--target={partial}/new", *arguments], check=True)
            Path(partial, "new").rename(folder)
    return folder


def _has_only_loopback(links):
    return [link["ifname"] for link in json.loads(links) if link] == ["lo"]


@contextlib.contextmanager
def offline(folder, packages):
    """Yield a sandbox with all the settings and the folder `packages`. Skip the test if there can be none."""
    try:
        unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "true"]
        subprocess.run(unshare, check=True, capture_output=True)
    except (OSError, subprocess.CalledProcessError) as error:
        pytest.skip(f"needs a network namespace with only loopback, and cannot create one: {error}")
    # The home folder also holds Ray's sockets, whose paths must be short.
    with tempfile.TemporaryDirectory() as home, Sandbox(folder) as box:
        if not _has_only_loopback(box.run(*_LINKS).stdout):
            pytest.skip("a new network namespace has more interfaces than loopback on this machine")
        Path(home, BOOTSTRAP).write_text("{}")
        box.env = {name: value for name, value in box.env.items() if not name.startswith(("RAY_", "SKY"))}
        box.env |= SETTINGS | {"HOME": home, "RAY_TMPDIR": home, "PYTHONPATH": f"{ROOT}:{packages}"}
        box.start("reports", sys.executable, "-um", "http.server", "--bind=127.0.0.1", 8099)
        log = box.folder / "reports.log"
        box.wait_until(lambda: "Serving HTTP" in log.read_text(), "the server for reports")
        yield box
        box.run(sys.executable, "-c", f"import urllib.request as r; r.urlopen('{REPORTS}')")
        requests = [line for line in log.read_text().splitlines() if "HTTP/1" in line]
        assert len(requests) == 1, f"the test's own request should be the only one: {requests}"


def start_ray(**options):
    """Start Ray on this machine, and connect to it. `options` go to `ray.init`."""
    is_ready = SETTINGS.items() <= os.environ.items() and (Path.home() / BOOTSTRAP).exists()
    if not (is_ready and _has_only_loopback(subprocess.check_output(_LINKS))):
        sys.exit("this program starts Ray only in the sandbox of offline()")
    import ray

    # `ray start` and `cluster_utils.Cluster` would send one report, even though reports are turned off.
    sizes = {"num_gpus": 0, "num_cpus": 3, "object_store_memory": 10**8}
    ray.init(address="local", include_dashboard=False, **sizes, **options)


def main():
    start_ray()
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
