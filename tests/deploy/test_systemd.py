"""The units of examples/deploy pass systemd's own check. No systemd runs them here."""

import sys
from pathlib import Path

import pytest

from ftkit.etcd.embedded import find_etcd
from tests.deploy.programs import from_debian
from tests.deploy.recipes import RECIPES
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
