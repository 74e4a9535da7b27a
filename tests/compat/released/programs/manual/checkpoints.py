import torch

import ftkit

dataset = torch.linspace(-1, 1, 4096 * 32).reshape(4096, 32)
model = torch.nn.Linear(32, 2)
optimizer = torch.optim.AdamW(model.parameters())
loader = torch.utils.data.DataLoader(dataset, 4, shuffle=True)

with ftkit.Manager(checkpoint_dir="linear-run", checkpoint_every=250, planned_world_size=4) as manager:
    model, optimizer, loader = ftkit.prepare(manager, model, optimizer, loader)
    for epoch in manager.epochs(3):
        for batch in loader:
            optimizer.zero_grad()
            for part in ftkit.parts(batch):
                model(part).square().mean().backward()
            optimizer.step()
    print("finished at step", manager.current_step())
