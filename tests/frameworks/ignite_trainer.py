"""Train with Ignite, either under DDP with Ignite's own engine, or with the engine of examples/ignite.py."""

import argparse
import json
import os
import runpy
import signal
import time
from pathlib import Path

import ignite.engine
import torch
import torch.distributed as dist
from ignite.engine import Events, create_supervised_evaluator, supervised_training_step
from ignite.handlers import EarlyStopping, PiecewiseLinear
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import ftkit

parser = argparse.ArgumentParser()
parser.add_argument("--until", type=Path)
parser.add_argument("--accumulate", type=int)
parser.add_argument("--oracle", type=int, help="the rank under DDP")
parser.add_argument("--plan", type=int, help="the planned_world_size")
parser.add_argument("--die-at", type=int, help="the iteration")
parser.add_argument("--victims", type=int, default=1, help="how many replicas die in that iteration")
args = parser.parse_args()


class Average:
    """A handler that changes its tensor in place after each iteration."""

    def __init__(self, weight):
        self.weight, self.value = weight, torch.zeros_like(weight)

    def __call__(self, engine):
        self.value.lerp_(self.weight.detach(), 0.1)

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value.copy_(state["value"])


torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
data = TensorDataset(torch.randn(48, 3), torch.randn(48, 1))
net = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 1))
optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
sampler = DistributedSampler(data, *((1, 0) if args.oracle is None else (2, args.oracle)))
loader = DataLoader(data, batch_size=4, sampler=sampler)
seen = {"iterations": [], "epochs": []}
if args.oracle is None:
    manager = ftkit.Manager(state={"seen": seen}, planned_world_size=args.plan)
    model, optimizer, loader = ftkit.prepare(manager, net, optimizer, loader)
else:
    dist.init_process_group("gloo", args.until.with_name("store").as_uri(), world_size=2, rank=args.oracle)
    model = nn.parallel.DistributedDataParallel(net)


def step_with_parts(engine, batch):
    optimizer.zero_grad()
    for x, y in ftkit.parts(batch):
        nn.functional.mse_loss(model(x), y).backward()
    optimizer.step()


step = supervised_training_step(model, optimizer, nn.MSELoss(), gradient_accumulation_steps=args.accumulate)
if args.plan:
    step = step_with_parts
if args.oracle is None:
    trainer = runpy.run_path(str(Path(__file__).parents[2] / "examples/ignite.py"))["Engine"](manager, step)
else:
    trainer = ignite.engine.Engine(step)
evaluator = create_supervised_evaluator(model)
schedule = PiecewiseLinear(optimizer, "lr", [(0, 0.0), (6, 0.1), (40, 0.0)])
average = Average(net[0].weight)
# The score is best in the second epoch, so training stops after the fifth.
stopping = EarlyStopping(3, lambda _: -abs(trainer.state.epoch - 2), trainer)
if args.oracle is None:
    trainer.keep(schedule=schedule, average=average, stopping=stopping)
trainer.add_event_handler(Events.EPOCH_STARTED, lambda: sampler.set_epoch(trainer.state.epoch))
trainer.add_event_handler(Events.ITERATION_STARTED, schedule)
trainer.add_event_handler(Events.ITERATION_COMPLETED, average)
trainer.add_event_handler(Events.EPOCH_COMPLETED, lambda: seen["epochs"].append(trainer.state.iteration))
trainer.add_event_handler(Events.EPOCH_COMPLETED, lambda: evaluator.run(DataLoader(data, batch_size=48)))
evaluator.add_event_handler(Events.COMPLETED, stopping)


@trainer.on(Events.ITERATION_STARTED)
def die():
    if trainer.state.iteration == args.die_at:
        folder, every = Path(manager.settings.checkpoint_dir), manager.settings.checkpoint_every
        while manager.current_step() >= every and not any(folder.glob(f"step-{every:09d}-*/committed")):
            time.sleep(0.02)  # The job must resume from the checkpoint that the test expects.
        args.until.with_name(f"dying-{args.die_at}-{os.getpid()}").touch()
        while len([*args.until.parent.glob(f"dying-{args.die_at}-*")]) < args.victims:
            time.sleep(0.02)  # A replica that has lost its peer would not begin this iteration.
        os.kill(os.getpid(), signal.SIGKILL)


@trainer.on(Events.ITERATION_COMPLETED)
def log():
    seen["iterations"].append([trainer.state.epoch, trainer.state.iteration])
    print(json.dumps({"event": "iteration", "number": trainer.state.iteration}), flush=True)


trainer.run(loader, max_epochs=8)
weights = torch.cat([tensor.flatten() for tensor in (*net.parameters(), average.value)])
print(json.dumps({"done": True, "weights": weights.tolist(), **seen}), flush=True)
if args.oracle is None:
    manager.shutdown()
else:
    dist.barrier()
    os._exit(0)
