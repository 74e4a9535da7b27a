"""Fabric saves and loads a state that holds the training loader, as some pretraining scripts do."""

import pytest
import torch
from torch.utils.data import DataLoader

from ftkit.lightning.fabric import FtkitStrategy


@pytest.mark.slow
@pytest.mark.parametrize("loads_prepared", [True, False])
def test_a_state_with_the_loader_resumes_at_the_next_batch(tmp_path, loads_prepared):
    lightning = pytest.importorskip("lightning", reason="needs the extra `lightning`")
    path = tmp_path / "last.ckpt"

    def train(stop_at):
        fabric = lightning.Fabric(accelerator="cpu", strategy=FtkitStrategy(alone=True, handle_sigterm=False))
        fabric.launch()
        model = torch.nn.Linear(1, 1)
        model, optimizer = fabric.setup(model, torch.optim.SGD(model.parameters(), 0.01))
        loader, seen = DataLoader(torch.arange(6.0)[:, None]), []
        state = {"model": model, "optimizer": optimizer}
        state["loader"] = fabric.setup_dataloaders(loader) if loads_prepared else loader
        if path.exists():
            fabric.load(path, state)
        if not loads_prepared:
            state["loader"] = fabric.setup_dataloaders(state["loader"])
        for _ in fabric.strategy.epochs(1):
            for batch in state["loader"]:
                fabric.backward(model(batch).sum())
                optimizer.step()
                seen.append(int(batch))
                if len(seen) == stop_at:
                    fabric.save(path, state)
        fabric.strategy.teardown()
        return seen

    assert train(stop_at=2)[2:] == train(stop_at=None) == [2, 3, 4, 5]
