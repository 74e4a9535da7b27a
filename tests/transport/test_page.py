"""Other programs can load a published state with the URL and the keys that docs/toolkit.md gives."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

import pytest
import torch

from transport import HTTPTransport

PAGE = (Path(__file__).resolve().parents[2] / "docs/toolkit.md").read_text(encoding="utf-8")
SECTION = PAGE.partition("\n### From other programs\n")[2].partition("\n#")[0]
PUBLISH = """\
source = HTTPTransport(token="a secret")
source.publish("step-7", model.state_dict())
model.config.save_pretrained("my-model")  # the file holds no configuration
"""
LOAD = """\
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

weights = load_file("my-model/model.safetensors")
copy = AutoModelForCausalLM.from_pretrained("my-model")
"""


def download(source: HTTPTransport, version: str, token: str = "secret") -> bytes:
    url = f"{source.address}/v1/{version}/state.safetensors"
    request = Request(url, headers={"Authorization": f"Bearer {token}"})
    with build_opener(ProxyHandler({})).open(request) as response:
        return response.read()


def test_the_pages_snippet_copies_a_models_weights() -> None:
    (snippet,) = re.findall(r"^```python\n(from transport .*?)^```", PAGE, flags=re.S | re.M)
    model, other = torch.nn.Linear(2, 2), torch.nn.Linear(2, 2)
    exec(snippet, {"model": model, "other": other})
    torch.testing.assert_close(other.state_dict(), model.state_dict(), rtol=0, atol=0)


def test_the_keys_and_statuses_are_those_of_the_page(make_transport: Callable[..., HTTPTransport]) -> None:
    load = pytest.importorskip("safetensors.torch").load
    model = torch.nn.ModuleDict({"lm_head": torch.nn.Linear(2, 2)})
    optimizer = torch.optim.Adam(model.parameters())
    model["lm_head"](torch.ones(2)).sum().backward()
    optimizer.step()
    source, rows = make_transport(), re.findall(r"^\| `(.*)` \| `(.*)` \|$", SECTION, flags=re.M)
    assert len(rows) == 3
    for state, key in rows:
        source.publish("step 7/a", eval(state, {"model": model, "optimizer": optimizer}))
        assert key in load(download(source, "step%207%2Fa"))
    for status, token in ((401, "wrong"), (412, "secret"), (404, "secret")):
        if status == 404:
            source.withdraw()
        with pytest.raises(HTTPError) as raised:
            download(source, "other", token)
        with raised.value:
            assert raised.value.code == status


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.parametrize("is_tied", [True, False])
def test_curl_and_from_pretrained_load_a_published_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_tied: bool
) -> None:
    transformers = pytest.importorskip("transformers")
    if shutil.which("curl") is None:
        pytest.skip("the page's command needs curl")
    monkeypatch.chdir(tmp_path)
    sizes = {"vocab_size": 64, "hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2}
    config = transformers.LlamaConfig(**sizes, num_hidden_layers=2, tie_word_embeddings=is_tied)
    model = transformers.LlamaForCausalLM(config).eval()
    (curl,) = re.findall(r"^```\w+\n(.*?)^```", SECTION, flags=re.S | re.M)
    found: dict[str, Any] = {"model": model, "HTTPTransport": HTTPTransport}
    exec(PUBLISH, found)
    with found["source"] as source:
        env = {"PATH": os.environ["PATH"], "ADDRESS": source.address}
        subprocess.run(["sh", "-ec", curl], env=env, check=True, timeout=60)
    exec(LOAD, found)
    torch.testing.assert_close(found["weights"], dict(model.state_dict()), rtol=0, atol=0)
    tokens = torch.arange(8)[None]
    assert torch.equal(found["copy"](tokens).logits, model(tokens).logits)
