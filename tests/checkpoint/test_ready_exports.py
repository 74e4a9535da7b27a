"""An export is ready to use: `from_pretrained` loads its folder, and an average fits the plain network."""

import copy

import pytest
import torch
from safetensors.torch import load_file
from torch.optim.swa_utils import AveragedModel

import ftkit
from ftkit.cli.main import main

IDS = torch.arange(6).reshape(2, 3)


def train(folder, net, loss_of):
    average = AveragedModel(net)
    optimizer = torch.optim.SGD([one for one in net.parameters() if one.requires_grad], 0.1)
    with ftkit.Manager(state={"ema": average}, checkpoint_dir=folder / "saved", alone=True) as manager:
        model, optimizer = ftkit.prepare(manager, net, optimizer)
        for _ in manager.steps(3):
            optimizer.zero_grad()
            loss_of(model).backward()
            optimizer.step()
            average.update_parameters(net)
    return average.module


def export(folder, name, *flags):
    return main(["checkpoint", "export", str(folder / "saved"), str(folder / name), *flags])


def test_the_keys_of_an_average_fit_the_plain_network(tmp_path):
    average = train(tmp_path, torch.nn.Linear(3, 1), lambda model: model(IDS.float()).sum())
    assert export(tmp_path, "ema.safetensors", "--model=ema") == 0
    torch.testing.assert_close(load_file(tmp_path / "ema.safetensors"), dict(average.state_dict()))
    assert export(tmp_path, "ema.safetensors", "--model=ema", "--keep-prefixes") == 0
    assert set(load_file(tmp_path / "ema.safetensors")) == {"n_averaged", "module.weight", "module.bias"}


class WithReference(torch.nn.Module):
    def __init__(self, policy):
        super().__init__()
        self.reference, self.policy = copy.deepcopy(policy).requires_grad_(False), policy

    def forward(self, *args, **kwargs):
        return self.policy(*args, **kwargs)


@pytest.mark.slow
@pytest.mark.parametrize("wrap", [lambda net: net, WithReference])
@pytest.mark.parametrize("kind", ["gpt2", "mixtral"])
def test_from_pretrained_loads_the_folder_of_a_hugging_face_model(tmp_path, kind, wrap):
    from transformers import AutoConfig, AutoModelForCausalLM

    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "vocab_size": 16}
    more = {"num_key_value_heads": 2, "intermediate_size": 8, "num_local_experts": 2}
    config = AutoConfig.for_model(kind, **sizes, **more, bos_token_id=0, eos_token_id=1)
    net = AutoModelForCausalLM.from_config(config)
    net.generation_config.max_new_tokens = 7
    average = train(tmp_path, wrap(net), lambda model: model(IDS, labels=IDS).loss)
    for name, expected in (("model", net), ("ema", getattr(average, "policy", average))):
        assert export(tmp_path, f"{name}-1.5b", f"--model={name}") == 0
        loaded = AutoModelForCausalLM.from_pretrained(tmp_path / f"{name}-1.5b")
        torch.testing.assert_close(loaded.state_dict(), expected.state_dict(), rtol=0, atol=0)
        assert loaded.generation_config.max_new_tokens == 7
    for name, *flags in (["model.safetensors"], ["model.bin"], ["weights", "--keep-prefixes"]):
        assert export(tmp_path, name, "--model=model", *flags) == 0
        assert (tmp_path / name).is_file()
