"""The units of examples/deploy pass systemd's own check, and their commands train. No systemd runs here."""

import re
import shlex
import sys
from pathlib import Path

import pytest

from ftkit.errors import SICK_EXIT
from ftkit.etcd.embedded import find_etcd
from tests.deploy.programs import from_debian
from tests.deploy.recipes import RECIPES, Training, start_etcd_of_the_unit
from tests.deploy.sandbox import Sandbox

pytestmark = pytest.mark.deploy


@pytest.mark.parametrize("unit", ["ftkit-trainer@.service", "ftkit-etcd.service"])
def test_systemd_accepts_the_unit_without_a_warning(unit, tmp_path):
    """systemd only warns about a misspelled key, and then ignores it."""
    text = (RECIPES / unit).read_text().replace("/srv/llm/.venv/bin", str(Path(sys.executable).parent))
    path = tmp_path / unit.replace("@", "@3")
    path.write_text(text.replace("/usr/local/bin/etcd", str(find_etcd())))
    with Sandbox(tmp_path) as sandbox:
        verified = sandbox.run(from_debian("systemd-analyze", "systemd"), "verify", path)
    assert path.name not in verified.stdout + verified.stderr


def test_the_units_command_trains_and_exits_with_the_codes_that_the_unit_expects(tmp_path):
    text = (RECIPES / "ftkit-trainer@.service").read_text()
    for shipped, here in {
        "/srv/llm/.venv/bin/": "",
        "/srv/checkpoints": f"{tmp_path}/checkpoints",
        "--nproc-per-node 8": "--nproc-per-node 2",
        "REPLICAS=8": "REPLICAS=2",
        "\\\n": " ",
        "$$": "$",
    }.items():
        text = text.replace(shipped, here)
    (tmp_path / "checkpoints").mkdir()

    def words(key, instance=0):
        return shlex.split(" ".join(re.findall(rf"^{key}=(.*)", text.replace("%i", str(instance)), re.M)))

    def start(instance):
        command = "env", *words("Environment", instance), *words("ExecStart", instance)
        return sandbox.start(
            f"unit-{instance}", "sh", "-c", f'echo $$ >pid-{instance}; exec "$@"', "sh", *command
        )

    def code_of(process):
        sandbox.wait_until(lambda: process.poll() is not None, "the unit's command exits")
        return str(process.returncode)

    with Sandbox(tmp_path) as sandbox:
        start_etcd_of_the_unit(sandbox)
        training = Training(sandbox, ranks=2)
        first, second = start(0), start(1)
        training.wait_for({0: 1, 1: 1})
        sandbox.run("sh", "-c", "kill $(cat pid-0)")  # With KillMode=mixed, only this process gets SIGTERM.
        assert [code_of(first)] == words("RestartForceExitStatus") == words("SuccessExitStatus")
        first = start(0)
        training.wait_for({0: 2, 1: 1})
        training.fail(1, 2)
        assert [code_of(second), str(SICK_EXIT)] == words("RestartPreventExitStatus")
        training.finish(0)
        assert code_of(first) == "0"
        training.check_model(0)
