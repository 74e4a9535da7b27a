"""Settings are read as people type them, in shells, env files and flags."""

from pathlib import Path

import pytest
import yaml

from ftkit import config
from ftkit.cli.main import main
from ftkit.config import FIELDS, Settings
from ftkit.config.secrecy import without_secrets
from ftkit.errors import ConfigError

VARIABLES = {
    "FTKIT_JOB": "llm-7",
    "FTKIT_RUN_ID": "3",
    "FTKIT_REPLICA_ID": "a",
    "FTKIT_ETCD": "localhost:1,localhost:2",
    "FTKIT_TOKEN": "abc",
    "ETCDCTL_USER": "trainer",
    "ETCDCTL_PASSWORD": "hunter2",
    "FTKIT_TIMEOUT": "20",
    "FTKIT_INIT_SYNC": "0",
    "FTKIT_MIN_REPLICAS": "2",
    "FTKIT_MAX_REPLICAS": "",
    "FTKIT_BIND": "127.0.0.2",
}


@pytest.mark.parametrize("form", ['"{}"', "'{}'", " {} ", "{}\r", '"{}"\r\n', "\ufeff{}", "\u201c{}\u201d"])
def test_quotes_and_padding_do_not_change_a_value(form):
    typed = {name: form.format(text) for name, text in VARIABLES.items()}
    assert Settings.resolve(typed) == Settings.resolve(VARIABLES)


def test_a_byte_order_mark_before_the_first_name_of_an_env_file_is_ignored():
    assert Settings.resolve({"\ufeffFTKIT_JOB": "llm-7"}).job == "llm-7"
    assert Settings.resolve({"FTKIT_JOB": "new", "\ufeffFTKIT_JOB": "old"}).job == "new"


def test_a_quoted_argument_names_the_same_job_as_the_variable_of_a_child_process():
    assert Settings.resolve({}, job='"llm-7"').job == "llm-7"


def test_each_endpoint_may_have_its_own_quotes():
    settings = Settings.resolve({"FTKIT_ETCD": '"localhost:1", "localhost:2"'})
    assert settings.etcd == ("http://localhost:1", "http://localhost:2")


@pytest.mark.parametrize(
    ("typed", "meant"), [("a'b", "a'b"), ('"a"b"', '"a"b"'), ("'\"a\"'", '"a"'), ('"', '"')]
)
def test_quotes_that_belong_to_a_password_are_kept(typed, meant):
    assert Settings.resolve({"ETCDCTL_USER": "u", "ETCDCTL_PASSWORD": typed}).etcd_password == meant


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("5s", 5), ("10m", 600), ("1h30m", 5400), ("700ms", 0.7), ("1.5 min", 90), ("2H", 7200), ("1e2", 100)],
)
def test_a_time_may_have_units(text, seconds):
    assert Settings.resolve({"FTKIT_TIMEOUT": text}).timeout == seconds


def test_the_lease_takes_units_but_only_whole_seconds():
    assert Settings.resolve({"FTKIT_LEASE_TTL": "10s"}).lease_ttl == 10
    with pytest.raises(ConfigError, match="FTKIT_LEASE_TTL=2500ms: must be a whole number"):
        Settings.resolve({"FTKIT_LEASE_TTL": "2500ms"})


@pytest.mark.parametrize("text", ["5x", "s", "1m30", "-5s", "1,5s", "1.2.3s"])
def test_a_time_that_is_ambiguous_ends_with_exit_code_2(text, monkeypatch, capsys):
    monkeypatch.setenv("FTKIT_TIMEOUT", text)
    assert main(["status"]) == 2
    assert f"FTKIT_TIMEOUT={text}" in capsys.readouterr().err


@pytest.mark.parametrize(("text", "meant"), [("yes", True), ("On", True), ("NO", False), ("0", False)])
def test_a_switch_may_be_a_word(text, meant, monkeypatch):
    assert Settings.resolve({"FTKIT_INIT_SYNC": text}).init_sync is meant
    monkeypatch.setenv("FTKIT_DEBUG", text)
    assert config.debugging() is meant


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("FTKIT_JOB_NAME", "did you mean FTKIT_JOB?"),
        ("FTKIT_AUTH_TOKEN", "did you mean FTKIT_TOKEN?"),
        ("FTKIT_COLOUR", "the variable is ignored"),
        ("FTKIT_CHECKPOINT_ROOT", "the variable is ignored"),
        ("FTKIT_REPLICAS", "the variable is ignored"),
        ("FTKIT_CHECKPOINT_DIR2", "the variable is ignored"),
    ],
)
def test_every_unknown_variable_gets_a_warning_without_its_value(name, advice, caplog):
    Settings.resolve({name: "hunter2", "FTKIT_LAUNCH_TIME": "1"})
    assert caplog.messages == [f"there is no setting {name}; {advice}"]


@pytest.mark.parametrize(
    "url",
    [
        "u:hunter2@localhost:1",
        "http://u:hunter2@localhost:1",
        "u:hunter2,x@localhost:1",
        "u:x//hunter2@localhost:1",
        "http://u:hunter2/#@x@localhost:1",
        "http://localhost:1?password=hunter2",
    ],
)
def test_a_password_in_an_endpoint_is_never_printed(url, monkeypatch, capsys):
    for flag in ("--etcd", "--etcd-password"):
        with pytest.raises(SystemExit, match="2"):
            main(["status", flag, url])
    monkeypatch.setenv("FTKIT_ETCD", url)
    assert main(["status"]) == 2
    printed = capsys.readouterr().err
    assert "FTKIT_ETCD" in printed
    assert "hunter2" not in printed


def test_a_command_line_is_shown_without_its_secrets():
    words = ["train.py", "--hub-token", "a", "--password=b", "--db=x://u:c@h", "--max-tokens", "5", "me@h"]
    shown = "train.py --hub-token *** --password=*** --db=x://***@h --max-tokens 5 me@h"
    assert without_secrets(words) == shown


def test_the_compose_file_passes_on_every_setting():
    compose = yaml.safe_load((Path(__file__).parents[2] / "docker-compose.yml").read_text(encoding="utf-8"))
    for service in ("trainer-0", "trainer", "dashboard", "ftkit"):
        passed = compose["services"][service]["environment"]
        for name in {field.variables[0] for field in FIELDS} - {"FTKIT_REPLICA_ID"}:
            assert passed[name].startswith(f"${{{name}:-")


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("ftkit_timeout=hunter2", "did you mean FTKIT_TIMEOUT"),
        ("FTKIT_CHECKPOINTS_DIR=hunter2", "did you mean FTKIT_CHECKPOINT_DIR"),
        ("FTKIT_CHECKPIONT_DIR=hunter2", "did you mean FTKIT_CHECKPOINT_DIR"),
        ("FTKIT_CHECKPOINTDIR=hunter2", "did you mean FTKIT_CHECKPOINT_DIR"),
        ("FTKIT_TOKN=hunter2", "did you mean FTKIT_TOKEN"),
        ("FTKIT_TOKEN hunter2=", "there is no setting FTKIT_TOKEN"),
        ("export FTKIT_TOKEN=hunter2", "`export` is a part of the name of FTKIT_TOKEN"),
        ("FTKIT_CHECKPOINT_DIR=/mnt/hunter2 # shared", "FTKIT_CHECKPOINT_DIR seems to end in a comment"),
        ('FTKIT_CHECKPOINT_DIR="/mnt/hunter2"  # shared\r', "FTKIT_CHECKPOINT_DIR seems to end in a comment"),
        ("FTKIT_PLANNED_WORLD_SIZE=1000000000", "at most 1048576"),
    ],
)
def test_a_line_that_would_be_ignored_or_misread_is_refused(line, words):
    with pytest.raises(ConfigError, match=words) as refusal:
        Settings.resolve(dict([line.split("=", 1)]))
    assert "hunter2" not in str(refusal.value)


@pytest.mark.parametrize("environ", [{"FTKIT_JOB": "old # unused"}, {"FTKIT_JOBS": "4"}])
def test_a_variable_does_no_harm_if_an_argument_gives_its_setting(environ):
    assert Settings.resolve(environ, job="new").job == "new"


@pytest.mark.parametrize("folder", ["/mnt/run #3", '/mnt/"run" #3', "/mnt/run#3"])
def test_a_launcher_can_hand_down_a_folder_that_looks_like_a_comment(folder):
    assert Settings.resolve(config.as_variables({"checkpoint_dir": folder})).checkpoint_dir == folder


def test_the_variables_of_a_kubernetes_service_are_no_mistake(caplog):
    names = ("FTKIT_ETCD_PORT", "FTKIT_ETCD_SERVICE_HOST", "FTKIT_ETCD_PORT_2379_TCP_ADDR")
    Settings.resolve(dict.fromkeys(names, "10.0.0.7"))
    assert not caplog.messages
