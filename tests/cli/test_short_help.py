"""The help of `ftkit` and of its launchers."""

import re

import pytest

from ftkit.cli import main as cli
from ftkit.cli.short_help import SHORT_HELP
from ftkit.launcher.spec import LaunchSpec

FLAG = r"(?<![\w-])--[a-z][a-z-]*"


def printed(capfd, *words):
    with pytest.raises(SystemExit) as ended:
        cli.main(words)
    assert ended.value.code == 0
    return capfd.readouterr().out


@pytest.mark.parametrize("command", SHORT_HELP)
@pytest.mark.parametrize("flag", ["-h", "--help"])
def test_a_launchers_help_fits_a_screen_and_names_only_flags_that_exist(capfd, command, flag):
    """The short text is not derived from the parser, so a renamed flag could stay in it."""
    short, complete = printed(capfd, command, flag), printed(capfd, command, "--help-all")
    assert len(short.splitlines()) <= 50
    assert {"--checkpoint-dir", "--help-all"} <= set(re.findall(FLAG, short))
    assert set(re.findall(FLAG, short)) < set(re.findall(FLAG, complete))
    assert "--lease-ttl" in complete
    assert "exit code" in complete


def test_the_short_help_states_the_true_number_of_restarts():
    assert f"without progress (default: {LaunchSpec.max_restarts})" in SHORT_HELP["launch"]


def test_the_overview_lists_each_command_once(capfd):
    listed = re.findall(r"^    ([a-z-]+)", printed(capfd, "--help").partition("commands:")[2], flags=re.M)
    assert listed == list(cli.COMMANDS)
