import torch

import ftkit

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
schedule = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=2)
data = torch.utils.data.TensorDataset(torch.randn(64, 4), torch.randn(64, 1))

with ftkit.Manager(state={"model": model, "optimizer": optimizer}) as manager:
    steps = ftkit.Optimizer(manager, optimizer)
    steps.register_scheduler(schedule, every_step=False)  # ftkit replicates it, but does not step it
    manager.on_commit(lambda step: print("committed", step))
    manager.on_heal(lambda step: print("received the state of step", step))
    loader = ftkit.DataLoader(manager, data, batch_size=8, epochs=2)
    print(len(loader), "batches")
    for inputs, targets in loader:  # begins the step
        optimizer.zero_grad()
        (model(inputs) - targets).square().mean().backward()
        ftkit.average_gradients(manager, model.parameters())
        steps.step()  # votes, and updates if the step is committed
