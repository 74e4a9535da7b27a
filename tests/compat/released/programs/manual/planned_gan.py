import torch
from torch import nn
from torch.nn.functional import softplus
from torch.utils.data import DataLoader

import ftkit

torch.manual_seed(0)
maker = nn.Sequential(nn.Linear(4, 32), nn.ReLU(), nn.Linear(32, 2))
critic = nn.Sequential(nn.Linear(2, 32), nn.ReLU(), nn.Linear(32, 1))
optimizers = [torch.optim.Adam(net.parameters(), 0.002, (0.5, 0.999)) for net in (maker, critic)]
loader = DataLoader(0.3 * torch.randn(2048, 2) + 1, 16, shuffle=True)
manager = ftkit.Manager(planned_world_size=4)
maker, critic, for_maker, for_critic, loader = ftkit.prepare(manager, maker, critic, *optimizers, loader)

for epoch in manager.epochs(10):
    for batch in loader:
        critic.requires_grad_(True)
        for_critic.zero_grad()
        for real in ftkit.parts(batch):
            fake = maker(torch.randn(len(real), 4)).detach()
            (softplus(-critic(real)) + softplus(critic(fake))).mean().backward()
        for_critic.step()

        critic.requires_grad_(False)
        for_maker.zero_grad()
        for real in ftkit.parts(batch):
            softplus(-critic(maker(torch.randn(len(real), 4)))).mean().backward()
        for_maker.step()

with torch.no_grad():
    print(f"the fakes' mean is {maker(torch.randn(1000, 4)).mean():.2f}")
