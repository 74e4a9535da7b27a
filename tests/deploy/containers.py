"""Run `docker compose` on a real container engine: Docker where a daemon exists, and otherwise podman.

podman runs in a sandbox without a network, so it cannot pull images. One image that is made locally stands in
for both base images. It holds a minimal Debian with Python, the etcd that ftkit bundles, and the wheels that
the Dockerfile installs. Set DEPLOY_ENGINE to `docker` or `podman` to choose the engine.
"""

import contextlib
import hashlib
import os
import re
import shutil
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from ftkit.etcd.embedded import find_etcd
from tests.deploy.programs import TOOLS, from_conda, from_debian
from tests.deploy.sandbox import Sandbox

ROOT = Path(__file__).parents[2]
STORE = TOOLS / "containers"
"""The folder for podman's images, which later runs reuse."""
PROJECT = "ftkit-test"
SUITES = {(3, 11): "bookworm", (3, 13): "trixie"}
"""The Debian release for each Python version. The wheels that this interpreter selects must fit the image."""

DNS = "10.88.255.53"
SILENT_DNS = f"""\
import signal, socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("{DNS}", 53))
signal.pause()
"""
"""A DNS server that never answers, as on a cluster without internet access.

The engine passes the query for the name of a stopped container on to this server.
"""

# crun does not support hybrid cgroups, and podman's default limits may exceed the host's hard limits.
CONTAINERS_CONF = """\
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
[network]
network_backend = "netavark"
network_config_dir = "/run/networks"
"""
STORAGE_CONF = f'[storage]\ndriver = "overlay"\ngraphroot = "{STORE}/graph"\nrunroot = "/run/storage"\n'


class Docker:
    """The host's Docker daemon. The test's own project name keeps it away from other containers."""

    def __init__(self, folder):
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("FTKIT_")}

    def __enter__(self):
        return self

    def __exit__(self, *error):
        pass

    def run(self, *words, check=True):
        """Run a command on the host that publishes the containers' ports."""
        ran = subprocess.run(words, env=self.env, capture_output=True, text=True, check=False)
        assert not (check and ran.returncode), f"{words} exited {ran.returncode}:\n{ran.stdout}{ran.stderr}"
        return ran

    def compose(self, *words, check=True):
        return self.run("docker", "compose", *_project(), *words, check=check)


class Podman(Sandbox):
    """podman's Docker-compatible API, in a sandbox."""

    def __enter__(self):
        for program in ("podman", "runc", "catatonit", "iptables"):
            from_debian(program, "podman", "runc", "netavark", "aardvark-dns", "catatonit", "iptables")
        self._compose, image = from_conda("docker-compose"), _base_image()
        super().__enter__()
        (self.folder / "containers.conf").write_text(CONTAINERS_CONF)
        (self.folder / "storage.conf").write_text(STORAGE_CONF)
        (self.folder / "resolv.conf").write_text(f"nameserver {DNS}\n")
        self.env |= {
            "CONTAINERS_CONF": str(self.folder / "containers.conf"),
            "CONTAINERS_STORAGE_CONF": str(self.folder / "storage.conf"),
            "DISABLE_HC_SYSTEMD": "true",
            "DOCKER_HOST": "unix:///run/podman.sock",
            "DOCKER_BUILDKIT": "0",
            "DOCKER_CONFIG": str(self.folder / "docker"),
        }
        self.run("ip", "addr", "add", f"{DNS}/32", "dev", "lo")
        self.start("dns", sys.executable, "-c", SILENT_DNS)
        self.run("mount", "--bind", "resolv.conf", "/etc/resolv.conf")
        for private in ("/run", "/dev/shm"):
            self.run("mount", "-t", "tmpfs", "tmpfs", private)
        self.run("podman", "rm", "--all", "--force")  # A test that was killed leaves its containers behind.
        self.run("podman", "volume", "rm", "--all")
        name = f"localhost/base:{image.stem}"
        if self.run("podman", "image", "exists", name, check=False).returncode:
            self.run("podman", "import", "--change=ENV=PATH=/usr/local/bin:/usr/sbin:/usr/bin", image, name)
        python = re.search(r"^FROM (\S+)", (ROOT / "Dockerfile").read_text(), re.M)[1]
        etcd = re.search(r"image: (\S+/etcd:\S+)", (ROOT / "docker-compose.yml").read_text())[1]
        self.run("podman", "tag", name, f"docker.io/library/{python}", etcd)
        self.start("podman", "podman", "system", "service", "--time=0", self.env["DOCKER_HOST"])
        self.wait_until(
            lambda: not self.run("test", "-S", "/run/podman.sock", check=False).returncode, "podman"
        )
        return self

    def compose(self, *words, check=True):
        with self._checking_health() if words[0] in ("up", "run") else contextlib.nullcontext():
            return self.run(self._compose, *_project(), *words, check=check)

    @contextlib.contextmanager
    def _checking_health(self):
        """Run the containers' health checks, which podman otherwise leaves to systemd."""
        done = threading.Event()

        def check():
            while not done.wait(2.0):
                listed = self.run("podman", "ps", "--format={{.Names}} {{.Status}}", check=False).stdout
                for name in re.findall(r"^(\S+) .*\((?:starting|unhealthy)\)", listed, re.M):
                    self.run("podman", "healthcheck", "run", name, check=False)

        thread = threading.Thread(target=check)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()


def engine(folder):
    """Return the container engine of this machine, as a context manager."""
    has_docker = shutil.which("docker") and ("DOCKER_HOST" in os.environ or Path("/run/docker.sock").exists())
    chosen = os.environ.get("DEPLOY_ENGINE") or ("docker" if has_docker else "podman")
    return {"docker": Docker, "podman": Podman}[chosen](folder)


def _project():
    return "--project-name", PROJECT, "--file", str(ROOT / "docker-compose.yml"), "--env-file", os.devnull


def _base_image():
    """Return the archive of the stand-in image, and make it if the pinned dependencies have changed."""
    if sys.version_info[:2] not in SUITES:
        pytest.fail("without Docker, this test needs Python 3.11 or 3.13", pytrace=False)
    packages = re.search(r"^ +(torch .+)$", (ROOT / "Dockerfile").read_text(), re.M)[1].split()
    pins = ROOT / "constraints.txt"
    suite = SUITES[sys.version_info[:2]]
    archive = (
        STORE / f"{hashlib.sha256(repr((suite, packages, pins.read_text())).encode()).hexdigest()[:16]}.tar"
    )
    if archive.exists():
        return archive
    root = STORE / suite
    if not (root / "usr/local/bin/pip").exists():
        shutil.rmtree(root, ignore_errors=True)
        root.mkdir(parents=True)
        debootstrap = [from_debian("debootstrap"), "--variant=minbase", "--include=python3-venv"]
        _run("unshare", "--mount", *debootstrap, suite, root)
        _run("chroot", root, "/usr/bin/python3", "-m", "venv", "/usr/local")
    for name in ("etcd", "etcdctl"):
        shutil.copy(find_etcd().with_name(name), root / "usr/local/bin")
    (root / "etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /wheels\n")
    shutil.rmtree(root / "wheels", ignore_errors=True)
    _run(sys.executable, "-m", "pip", "wheel", "-c", pins, "-w", root / "wheels", "setuptools>=77", *packages)
    for outdated in STORE.glob("*.tar"):
        outdated.unlink()
    _run("tar", "--create", "--file", archive.with_suffix(".part"), "--directory", root, ".")
    return archive.with_suffix(".part").rename(archive)


def _run(*words):
    ran = subprocess.run(words, capture_output=True, text=True, check=False)
    assert not ran.returncode, f"{words} exited {ran.returncode}:\n{(ran.stdout + ran.stderr)[-3000:]}"
