"""Validate docker-compose.yml, and run its services without containers.

The services' commands and variables are run as local processes; only addresses and folders differ.
tests/deploy/test_compose.py runs the file on a container engine.
"""

import ast
import contextlib
import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
import yaml

from ftkit import config
from ftkit.cli import main as cli
from ftkit.config import FIELDS, Settings
from ftkit.dashboard.guard import parse_listen
from ftkit.etcd.embedded import find_etcd
from ftkit.etcd.ports import free_port

ROOT = Path(__file__).resolve().parent.parent
COMPOSE = yaml.safe_load((ROOT / "docker-compose.yml").read_text(encoding="utf-8"))
SERVICES = COMPOSE["services"]
ETCDS = sorted(name for name in SERVICES if name.startswith("etcd-"))
TRAINERS = sorted(name for name in SERVICES if name.startswith("trainer-"))

SERVICE_KEYS = {
    *(
        "build",
        "command",
        "depends_on",
        "deploy",
        "entrypoint",
        "environment",
        "healthcheck",
        "image",
        "init",
        "profiles",
        "pull_policy",
    ),
    *("ports", "restart", "shm_size", "stop_grace_period", "volumes"),
}
"""The keys of the compose specification that we use. Any other key is probably a typo."""


SHORT = {"STEPS": "160", "STEP_TIME": "0.1"}
"""The variables that a user would export before `docker compose up` for a short run."""


def filled_in(text: str) -> str:
    """Replace ${NAME:-default} as compose does."""
    innermost = re.compile(r"\$\{(\w+)(?::-([^${}]*))?\}")
    while innermost.search(text):
        text = innermost.sub(lambda m: SHORT.get(m[1]) or m[2] or "", text)
    return text.replace("$$", "$")


def environment(name: str) -> dict[str, str]:
    return {key: filled_in(value) for key, value in SERVICES[name].get("environment", {}).items()}


def command(name: str) -> list[str]:
    words = SERVICES[name]["command"]
    return [filled_in(word) for word in (shlex.split(words) if isinstance(words, str) else words)]


def test_there_are_three_etcd_servers_and_three_trainers():
    assert ETCDS == ["etcd-1", "etcd-2", "etcd-3"]
    assert TRAINERS == ["trainer-0", "trainer-1", "trainer-2"]


@pytest.mark.parametrize("name", SERVICES)
def test_a_service_uses_only_valid_compose_keys(name):
    service = SERVICES[name]
    assert set(service) <= SERVICE_KEYS
    assert "image" in service or "build" in service
    assert service.get("restart", "no") in {"no", "always", "on-failure:20", "unless-stopped"}
    for value in service.get("environment", {}).values():
        assert isinstance(value, str), "compose takes numbers and truth values differently; quote them"
    for other, how in service.get("depends_on", {}).items():
        assert how == {"condition": "service_healthy"}
        assert "healthcheck" in SERVICES[other]
    for volume in service.get("volumes", []):
        source = volume.partition(":")[0]
        assert (ROOT / source).is_dir() if source.startswith("./") else source in COMPOSE["volumes"]


@pytest.mark.parametrize("name", ETCDS)
def test_each_etcd_keeps_its_data_in_a_volume_of_its_own(name):
    flags = dict(word.split("=", 1) for word in command(name)[1:])
    assert SERVICES[name]["volumes"] == [f"{name}:{flags['--data-dir']}"]
    assert flags["--name"] == name
    assert flags["--advertise-client-urls"] == f"http://{name}:2379"
    assert flags["--initial-cluster"] == ",".join(f"{n}=http://{n}:2380" for n in ETCDS)


def test_the_etcd_version_has_no_known_bug_that_affects_ftkit():
    """Versions 3.5.0 to 3.5.2 can lose data, and 3.6.0 to 3.6.11 show their status only to the root user."""
    (image,) = {SERVICES[name]["image"] for name in ETCDS}
    assert int(re.fullmatch(r"quay\.io/coreos/etcd:v3\.6\.(\d+)", image)[1]) >= 12
    assert image in (ROOT / "examples/deploy/etcd.yaml").read_text()


@pytest.mark.parametrize("name", [*TRAINERS, "trainer", "dashboard", "ftkit"])
def test_the_variables_are_settings_and_fit_together(name, monkeypatch):
    variables = environment(name)
    known = {variable for field in FIELDS for variable in field.variables}
    assert {key for key in variables if key.startswith("FTKIT_")} <= {*known, "FTKIT_DEBUG"}
    monkeypatch.setattr(config.addresses, "local_address", lambda host, port: "172.18.0.7")
    settings = Settings.resolve(variables)
    assert settings.etcd == tuple(f"http://{n}:2379" for n in ETCDS)
    assert settings.token is None
    assert settings.bind == settings.advertise == "172.18.0.7", "a member must not hide on loopback"


@pytest.mark.parametrize("name", TRAINERS)
def test_a_trainer_has_a_replica_id_and_a_stop_grace_period(name):
    service = SERVICES[name]
    assert environment(name)["FTKIT_REPLICA_ID"] == name
    assert service["restart"] == "on-failure:20"
    assert service["init"] is True
    assert int(service["stop_grace_period"].removesuffix("s")) >= 30
    assert set(service["depends_on"]) == set(ETCDS)


def test_scaled_trainers_match_the_others_and_use_their_container_names():
    """With a fixed name, the second container would be rejected as a duplicate of the first."""
    own, other = SERVICES["trainer"], SERVICES["trainer-0"]
    assert own["deploy"] == {"replicas": 0}, "none without --scale"
    assert "FTKIT_REPLICA_ID" not in own["environment"]
    assert "container_name" not in own
    assert "hostname" not in own
    assert {**other, "environment": None} == {k: v for k, v in own.items() if k != "deploy"} | {
        "environment": None
    }
    assert Settings.resolve(environment("trainer"), bind="127.0.0.1").replica_id == socket.gethostname()


def test_only_up_to_date_commands_are_offered():
    tool = SERVICES["ftkit"]
    assert tool["profiles"] == ["tools"]
    assert "depends_on" not in tool, "`run` would restart a killed etcd server"
    assert "profiles" not in SERVICES["trainer-0"]


def test_one_service_builds_the_image_and_no_service_pulls_it():
    ours = [service for service in SERVICES.values() if service["image"] == "ftkit:latest"]
    assert [service.get("profiles") for service in ours if "build" in service] == [None]
    assert {service["pull_policy"] for service in ours} == {"never"}


def test_the_checkpoints_are_on_a_volume_that_the_trainer_may_write():
    assert environment("trainer-0")["FTKIT_CHECKPOINT_DIR"] == "/checkpoints/compose"
    assert SERVICES["trainer-0"]["volumes"] == ["checkpoints:/checkpoints"]
    assert "--owner=trainer /checkpoints" in (ROOT / "Dockerfile").read_text(encoding="utf-8")


def test_the_dashboard_is_published_on_localhost_only():
    """The dashboard has no authentication."""
    service = SERVICES["dashboard"]
    assert (service["entrypoint"], service["command"][0]) == (["ftkit"], "dashboard")
    parser, _ = cli.build_parser("dashboard")
    port = parse_listen(parser.parse_args(service["command"]).listen)[1]
    assert service["ports"] == [f"127.0.0.1:{port}:{port}"]
    assert not any(s.get("ports") for name, s in SERVICES.items() if name not in ("dashboard", "prometheus"))


def test_prometheus_is_optional_and_scrapes_the_dashboard_under_an_allowed_name():
    service = SERVICES["prometheus"]
    assert (service["profiles"], service["ports"]) == (["monitoring"], ["127.0.0.1:9090:9090"])
    file = ROOT / service["volumes"][0].partition(":")[0] / "prometheus.yml"
    (target,) = yaml.safe_load(file.read_text())["scrape_configs"][0]["static_configs"][0]["targets"]
    flags = cli.build_parser("dashboard")[0].parse_args(SERVICES["dashboard"]["command"])
    assert target == f"{flags.allow_host[0]}:{parse_listen(flags.listen)[1]}" == "dashboard:8275"


def test_the_image_is_built_from_files_in_the_build_context():
    dockerfile = (ROOT / "Dockerfile").read_text(encoding="utf-8")
    ignore = (ROOT / ".dockerignore").read_text(encoding="utf-8").split()
    copies = re.findall(r"^COPY (.+)$", dockerfile, flags=re.M)
    assert copies
    for line in copies:
        for name in line.split()[:-1]:
            assert (ROOT / name).exists(), name
            assert f"!{name}" in ignore, name


def test_the_image_installs_the_dependencies_first():
    """Otherwise every source change would download torch again."""
    dockerfile = (ROOT / "Dockerfile").read_text(encoding="utf-8")
    listed = set(re.search(r"^ +(torch .+)$", dockerfile, flags=re.M).group(1).split())
    project = (ROOT / "pyproject.toml").read_text(encoding="utf-8")
    lists = [re.search(rf"^{key} = (\[.*?\])", project, re.M | re.S) for key in ("dependencies", "dashboard")]
    needed = [item for found in lists for item in ast.literal_eval(found.group(1))]
    assert {re.split(r"[>=<; ]", item)[0] for item in needed} == listed


def children(pid: int) -> list[int]:
    """Return the pids of a process's children."""
    found = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            if int(stat.read_text().rpartition(")")[2].split()[1]) == pid:
                found.append(int(stat.parent.name))
    return found


class Here:
    """The services as local processes, with their addresses. All of them are stopped after the test."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        # Avoid the ephemeral port range, in which the etcd servers of other tests open many connections.
        self.addresses: dict[str, str] = {}
        for there in (f"{name}:{port}" for name in ETCDS for port in (2379, 2380)):
            taken = {int(here.rpartition(":")[2]) for here in self.addresses.values()}
            self.addresses[there] = f"127.0.0.1:{free_port(taken)}"

    def place(self, name: str, text: str) -> str:
        """Replace the addresses and folders of containers in one word."""
        for port in (2379, 2380):
            for anyone in ("0.0.0.0", "127.0.0.1"):
                text = text.replace(f"{anyone}:{port}", self.addresses.get(f"{name}:{port}", ""))
        for there, here in self.addresses.items():
            text = text.replace(there, here)
        text = text.replace("/checkpoints", str(self.folder / "checkpoints"))
        return text.replace("/var/lib/etcd", str(self.folder / name))

    def variables(self, name: str) -> dict[str, str]:
        kept = {k: v for k, v in os.environ.items() if not k.startswith(("FTKIT_", "ETCDCTL_"))}
        return {**kept, **{key: self.place(name, value) for key, value in environment(name).items()}}

    def start(self, name: str, service: str = "") -> None:
        """Start a service. For a scaled service, `name` is the container name and thus the replica id."""
        service = service or name
        words = [self.place(service, word) for word in command(service)]
        programs = {"/usr/local/bin/etcd": str(find_etcd()), "python": sys.executable}
        entrypoint = [self.place(service, filled_in(one)) for one in SERVICES[service].get("entrypoint", [])]
        (self.folder / "checkpoints").mkdir(exist_ok=True)
        with self.log(name).open("ab") as output:
            self.processes[name] = subprocess.Popen(
                [*entrypoint, programs[words[0]], *words[1:]],
                env={**self.variables(service), **({"FTKIT_REPLICA_ID": name} if name != service else {})},
                cwd=ROOT,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def log(self, name: str) -> Path:
        return self.folder / f"{name}.log"

    def healthy(self, name: str) -> bool:
        program, *words = SERVICES[name]["healthcheck"]["test"][1:]
        assert program == "/usr/local/bin/etcdctl"
        etcdctl = find_etcd().with_name("etcdctl")
        words = [self.place(name, word) for word in words]
        return subprocess.run([etcdctl, *words], capture_output=True, check=False, timeout=30).returncode == 0

    def wait_healthy(self, timeout_s: float = 60.0) -> None:
        deadline = time.monotonic() + timeout_s
        while not all(self.healthy(name) for name in ETCDS):
            ended = [name for name in ETCDS if self.processes[name].poll() is not None]
            logs = "\n".join(self.log(name).read_text()[-1500:] for name in ended or ETCDS)
            assert not ended, logs
            assert time.monotonic() < deadline, logs
            time.sleep(0.1)

    def kill(self, name: str) -> None:
        """Kill all of a container's processes at once, including the keeper, like `docker compose kill`."""
        process = self.processes[name]
        with contextlib.suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGSTOP)  # neither trainer nor keeper may see the other die
        for pid in [*children(process.pid), process.pid]:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        process.wait()

    def status(self) -> dict:
        """Run the service `ftkit` as `docker compose run --rm ftkit status --json` would."""
        assert (SERVICES["ftkit"]["entrypoint"][-1], SERVICES["ftkit"]["command"]) == ("ftkit", ["status"])
        words = [sys.executable, "-m", "ftkit.cli.main", "status", "--json"]
        answer = subprocess.run(
            words, env=self.variables("ftkit"), capture_output=True, check=True, timeout=30
        )
        return json.loads(answer.stdout)

    def wait_members(self, *names: str, timeout_s: float = 60.0) -> None:
        """Wait until the job trains with exactly these replicas."""
        deadline = time.monotonic() + timeout_s
        while True:
            status = self.status()
            members = {m["replica_id"] for m in status["members"] if m["rank"] is not None and m["live"]}
            if status["state"] == "training" and members == set(names):
                return
            logs = "\n".join(self.log(name).read_text(errors="replace")[-2000:] for name in TRAINERS)
            assert time.monotonic() < deadline, f"{status}\n{logs}"
            time.sleep(0.5)

    def wait_healed(self, number: int, timeout_s: float = 60.0) -> None:
        """Wait until `number` replicas have received the state, so that one failure cannot lose it."""
        deadline = time.monotonic() + timeout_s
        while (
            sum("healed to version" in self.log(name).read_text(errors="replace") for name in TRAINERS)
            < number
        ):
            assert time.monotonic() < deadline
            time.sleep(0.1)

    def wait_end(self, name: str, timeout_s: float = 90.0) -> int:
        return self.processes[name].wait(timeout_s)

    def stop(self) -> None:
        for name in reversed(self.processes):
            self.kill(name)


@pytest.fixture
def here(tmp_path):
    services = Here(tmp_path)
    try:
        yield services
    finally:
        services.stop()


@pytest.mark.slow
def test_the_three_etcds_form_a_cluster_and_their_health_check_sees_it(here):
    for name in ETCDS[:1]:
        here.start(name)
    assert not here.healthy("etcd-1"), "one of three has no leader"
    for name in ETCDS[1:]:
        here.start(name)
    here.wait_healthy()


@pytest.mark.timeout(240)
@pytest.mark.slow
@pytest.mark.usefixtures("fork_server")
@pytest.mark.extended
def test_the_services_train_through_the_loss_of_a_trainer_and_of_an_etcd(here):
    """Check the claims in the header of docker-compose.yml, using the commands that the file defines."""
    for name in ETCDS:
        here.start(name)
    here.wait_healthy()
    for name in TRAINERS:
        here.start(name)
    here.wait_members(*TRAINERS)
    here.wait_healed(len(TRAINERS) - 1)

    here.kill("trainer-2")
    here.wait_members("trainer-0", "trainer-1")
    here.start("trainer-2")
    here.kill("etcd-1")
    here.start("4f1c0de", service="trainer")  # --scale trainer=1
    here.wait_members(*TRAINERS, "4f1c0de")
    here.start("etcd-1")
    here.wait_healthy()

    for name in ("trainer-1", "4f1c0de"):  # stop, --scale trainer=0
        here.processes[name].send_signal(signal.SIGTERM)
    assert [here.wait_end(name) for name in ("trainer-1", "4f1c0de")] == [0, 0]
    assert [here.wait_end(name) for name in ("trainer-0", "trainer-2")] == [0, 0]
    texts = [here.log(name).read_text() for name in ("trainer-0", "trainer-2")]
    ends = {re.findall(r"version (\S+) sha256 (\w+)", text)[-1] for text in texts}
    assert len(ends) == 1, ends
    assert ends.pop()[0].endswith("-160")
