"""The README's script on a GPU under each front end, and the same training in plain torch."""

import re

from tests.support import readme

SAMPLES, STEPS = 576, 144
"""Each step of a plan of 2 or 6 is full, so plain torch needs no rule for a short one."""

_PRELUDE = """\
import contextlib, os
import torch
from tests.gpu import commits
from tests.support import compiling

torch.cuda.set_device(int(os.environ.get("LOCAL_RANK", 0)) % torch.cuda.device_count())
IN_GRAPHS, EPOCHS = {in_graphs}, {epochs}
autocast = lambda: torch.autocast("cuda", torch.bfloat16, enabled=IN_GRAPHS)
if IN_GRAPHS:
    compiling.on_this_device().__enter__()

class Network(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(torch.nn.Linear(1, 8), torch.nn.Tanh(), torch.nn.Linear(8, 2))
        self.run = compiling.in_graphs(self.loss) if IN_GRAPHS else self.loss
        self.cuda()

    def loss(self, x):
        output = self.layers(x)
        assert output.dtype == (torch.bfloat16 if IN_GRAPHS else torch.float32)
        return (output.float() - (9 * x).sin()).square().mean()

    def forward(self, x):
        return self.run(x)

data = torch.linspace(-1, 1, {samples}).unsqueeze(1)
"""
_PLAIN_TORCH = """
model = Network()
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 10)
sampler = torch.utils.data.DistributedSampler(data, num_replicas=1, rank=0)
for epoch in range(EPOCHS):
    sampler.set_epoch(epoch)
    for step in (data[[*sampler]] if {follows_readme} else data).split(16 * {plan}):
        gradients = []
        for batch in [step[rank::{plan}] for rank in range({plan})] if {follows_readme} else step.split(16):
            with autocast():
                loss = model(batch.cuda())
            gradients.append([one.clone() for one in torch.autograd.grad(loss, [*model.parameters()])])
        for weight, *each in zip(model.parameters(), *gradients):
            weight.grad = sum(each) / {plan}
        optimizer.step()
    if {follows_readme}:
        scheduler.step()
"""
_LIGHTNING = """
import lightning
from ftkit.lightning import FtkitStrategy

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = Network()

    def training_step(self, batch):
        loss = self.network(batch)
        self.log("loss", loss, sync_dist=True)
        return loss

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters())
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 10)]

model = Module()
loader = torch.utils.data.DataLoader(data, 16)
options = dict(devices=1, precision="bf16-mixed" if IN_GRAPHS else "32-true", max_epochs=EPOCHS)
options |= dict(logger=False, enable_checkpointing=False, enable_progress_bar=False)
lightning.Trainer(strategy=FtkitStrategy(planned_world_size=6), **options).fit(model, loader)
"""
_TRAINER = """
import transformers
from ftkit.transformers import FtkitCallback

class Model(Network):
    def forward(self, x):
        return {"loss": self.run(x)}

model = Model()
options = dict(bf16=IN_GRAPHS, num_train_epochs=EPOCHS, per_device_train_batch_size=16, max_grad_norm=0)
options |= dict(save_strategy="no", disable_tqdm=True, report_to=[], lr_scheduler_type="constant")
arguments = transformers.TrainingArguments("output", **options)
optimizers = torch.optim.AdamW(model.parameters()), None
more = dict(train_dataset=[{"x": x} for x in data], optimizers=optimizers)
trainer = transformers.Trainer(model, arguments, callbacks=[FtkitCallback(planned_world_size=6)], **more)
trainer._get_train_sampler = lambda *_: torch.utils.data.SequentialSampler(data)
trainer.train()
"""
_MANAGER = r"(?s)manager = ftkit.Manager\(.*?(planned_world_size=\d+)\)\n.*?ftkit.prepare\(.*?\)\n"
_BACKWARD = r"model\(part\).square\(\).mean\(\).backward\(\)"
_ON_GPU = {
    r"torch.nn.Linear\(1, 2\)": "Network()",
    r"(?m)^data = .*\n": "",
    r"(?m)^(loader = .*)shuffle=True": "sampler = torch.utils.data.DistributedSampler(data, num_replicas=1, "
    r"rank=0)\n\1sampler=sampler",
    r"(?m)^optimizer = .*\n": r"\g<0>scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 10)\n",
    r"(?s)\)  # Each step.*?loader\)\n": ")\nmodel, optimizer, loader, scheduler = "
    "ftkit.prepare(manager, model, optimizer, loader, scheduler)\n",
    r"epochs\(5\):\n": "epochs(EPOCHS):\n    sampler.set_epoch(epoch)\n",
    r"(?s)if manager.writer:.*": "scheduler.step()\n",
    _BACKWARD: "with autocast():\n                loss = model(part.cuda())\n            loss.backward()",
}
_EDITS = {
    "plain": {},
    "fsdp2": {
        r"num_replicas=1, rank=0": "num_replicas=2, rank=int(os.environ['RANK'])",
        r"(?s)(optimizer = .*?)(manager = .*?planned_world_size=\d+\)\n)": r"\2"
        'torch.distributed.init_process_group("nccl")\n'
        'mesh = torch.distributed.init_device_mesh("cuda", (2,))\n'
        "ftkit.fully_shard(manager, model, units=[model.layers[0]], mesh=mesh)\n\\1",
    },
    "fabric": {
        _MANAGER: "import lightning\nfrom ftkit.lightning.fabric import FtkitStrategy\n"
        r"fabric = lightning.Fabric(devices=1, strategy=FtkitStrategy(\1))"
        "\nfabric.launch()\n"
        "model, optimizer, scheduler = fabric.setup(model, optimizer, scheduler=scheduler)\n"
        "loader = fabric.setup_dataloaders(loader)\n",
        r"manager.epochs": "fabric.strategy.epochs",
        r"loss.backward\(\)": "fabric.backward(loss)",
    },
    "accelerate": {
        _MANAGER: "from ftkit.accelerate import Accelerator\n"
        r"accelerator = Accelerator(step_scheduler_with_optimizer=False, \1)"
        "\nmodel, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)\n",
        r"manager.epochs": "accelerator.epochs",
        r"loss.backward\(\)": "accelerator.backward(loss)",
    },
}
"""What turns the README's script into one for each front end that keeps the script's own loop."""
FRONTS = (*_EDITS, "lightning", "trainer")


def _whole(body, plan, in_graphs):
    prelude = _PRELUDE.format(in_graphs=in_graphs, samples=SAMPLES, epochs=STEPS * 16 * plan // SAMPLES)
    return f"{prelude}{body}\ncommits.save_weights(model)\n"


def port(front, plan, *, in_graphs):
    """Return the script with ftkit. `in_graphs` turns on inductor, CUDA graphs and bfloat16."""
    if front in _EDITS:
        body = readme.SCRIPT
        for pattern, replacement in (_ON_GPU | _EDITS[front]).items():
            body, count = re.subn(pattern, replacement, body)
            assert count == 1, f"the README's script no longer has {pattern}"
    else:
        body = _LIGHTNING if front == "lightning" else _TRAINER
    body = re.sub(r"planned_world_size=\d+", f"planned_world_size={plan}", body)
    return _whole(f"commits.follow()\n{body}", plan, in_graphs)


def plain_torch(front, plan, *, in_graphs):
    """Return a script that trains on the same batches in one process, without ftkit."""
    return _whole(_PLAIN_TORCH.format(plan=plan, follows_readme=front != "trainer"), plan, in_graphs)
