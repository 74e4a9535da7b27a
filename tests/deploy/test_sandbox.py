"""The sandbox of the deployment tests keeps servers away from the machine, and ends them."""

import pytest

from tests.deploy.sandbox import Sandbox

pytestmark = pytest.mark.deploy


def test_a_sandbox_has_its_own_network_and_mounts_and_ends_its_servers(tmp_path):
    (tmp_path / "private").mkdir()
    with Sandbox(tmp_path) as sandbox:
        server = sandbox.start("server", "sh", "-c", "echo started; exec sleep infinity")
        sandbox.wait_until((tmp_path / "server.log").read_text, "the server starts")
        assert sandbox.run("ip", "-brief", "link", "show", "up").stdout.split()[::4] == ["lo"]
        sandbox.run("sh", "-c", "mount -t tmpfs none private && touch private/file")
        assert sandbox.run("ls", "private").stdout == "file\n"
        assert not (tmp_path / "private" / "file").exists()
    assert server.returncode is not None
