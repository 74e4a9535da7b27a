"""Error texts lose their secrets, and keep what an operator needs."""

import sys

import msgspec
import pytest

from ftkit.config.scrub import scrub


@pytest.mark.parametrize(
    "text",
    [
        "cannot reach https://me:SeCr3t@host/path",
        "403 for https://host/file.tar?X-Amz-Signature=SeCr3t&a=1",
        "headers {'Authorization': 'Bearer SeCr3t'}",
        "Authorization: Basic SeCr3tAAAA==",
        "bad config {'api_key': 'two SeCr3t'}",
        "login failed: password=SeCr3t, user=me",
        "AWS_SECRET_ACCESS_KEY: SeCr3t",
        "invalid token hf_SeCr3taaaaaaaaaaaaaaaa",
        "rejected SeCr3tQmFzZTY0IGVuY29kZWQgdGV4dA",
        "-----BEGIN PRIVATE KEY-----\nSeCr3t",
    ],
)
def test_what_looks_like_a_credential_is_removed(text: str) -> None:
    assert "SeCr3t" not in scrub(text)
    assert "***" in scrub(text)


def test_the_secrets_of_this_process_are_removed_whatever_they_look_like(monkeypatch) -> None:
    monkeypatch.setenv("WANDB_API_KEY", "apple")
    monkeypatch.setenv("TOKENIZERS_PARALLELISM", "false")
    monkeypatch.setattr(
        sys, "argv", ["train.py", "--hub-token", "berry", "--password=cherry", "--lr", "0.001"]
    )
    assert scrub("apple berry cherry damson false 0.001", ["damson", None]) == "*** *** *** *** false 0.001"


def test_a_secret_at_the_length_limit_leaves_no_part_behind() -> None:
    assert scrub("x " * 497 + "open sesame" + "y" * 10**6, ["open sesame"]).endswith("x ***yyy")


@pytest.mark.parametrize(
    "text",
    [
        "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 20.00 GiB (GPU 0; 79.15 GiB total)",
        "KeyError: 'accuracy'",
        "skipped 8 samples of s3://bucket/data/train-00012-of-01024.parquet at offset 4096",
        "size mismatch for model.layers.0.self_attn.q_proj.weight; tokens: 512 <b>",
    ],
)
def test_an_ordinary_error_is_unchanged(text: str) -> None:
    assert scrub(text) == text


def test_an_undecodable_file_name_can_be_stored() -> None:
    assert msgspec.json.encode(scrub("no file \udcff")) == b'"no file \\\\udcff"'
