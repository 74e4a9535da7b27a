"""One list of names decides what is masked in a command line, in an error's text, and in a stored hash."""

import sys

import pytest

from ftkit.config.scrub import scrub
from ftkit.config.secrecy import stored_hash, without_secrets
from ftkit.core.experiment import short_hash

NAMES = """hub_token hub.token wandb_api_key logger.wandb.key logger.wandb.api_key aws_secret_access_key token
    key password db.pass dbpwd accessKey openaiKey apikey client-secret credentials passphrase auth"""


@pytest.mark.parametrize("name", NAMES.split())
def test_each_form_of_a_secret_argument_is_masked_and_gets_no_fast_hash(name, monkeypatch):
    for words in ([f"--{name}=a1b2"], [f"--{name}", "a1b2"], [f"{name}=a1b2"], [f"++{name}=a1b2"]):
        shown = without_secrets(["train.py", *words, "--lr", "0.5"])
        assert shown == " ".join(["train.py", *words, "--lr", "0.5"]).replace("a1b2", "***")
        monkeypatch.setattr(sys, "argv", ["train.py", *words])
        assert scrub("refused a1b2") == "refused ***"
    assert stored_hash(name, "a1b2") != short_hash("a1b2")


@pytest.mark.parametrize(
    "words",
    [
        ["--data=https://store/train.tar?sig=a1b2"],
        ["--data", "https://store/train.tar?X-Amz-Date=1&X-Amz-Signature=a1b2"],
        ["data=https://a1b2@store/train.git"],
        ["--db", "me:a1b2@host"],
        ["db.url=redis://:x/a1b2@host"],
        ["--etcd-user", "me:a1b2"],
        ["--api-key", "a1b2=="],
        ["--password", "-a1b2"],
        ["--password=two a1b2"],
        ["--options", '{"retries": 3, "secret": "a1b2"}'],
        ["--set", "wandb.key=a1b2"],
        ["--header", "Authorization: Bearer a1b2"],
        ["hf_a1b2aaaaaaaaaaaaaaaaaaaa"],
        ["sh", "-c", "HF_TOKEN=a1b2 python train.py"],
        ["sh", "-c", "python train.py --token a1b2"],
    ],
)
def test_a_secret_within_a_value_is_masked(words):
    assert "a1b2" not in without_secrets(words)


def test_other_arguments_are_shown():
    line = "train.py --use-auth-token --max-tokens 5 --sigma=2 monkey=3 tokenizer=gpt2 me@h s3://b/d a:b"
    assert without_secrets(line.split()) == line


def test_the_current_folder_is_no_secret(monkeypatch):
    monkeypatch.setenv("PWD", "/some/folder")
    assert scrub("no file /some/folder/data") == "no file /some/folder/data"
