"""One replica of a generated torchft program, which runs unchanged under torchft and under the switch.

The result does not depend on the step at which the second replica joins. Both replicas have the same batch,
and while two take part, their losses get opposite terms, which only a correct average removes.
"""

import collections
import dataclasses
import random
import time
from datetime import timedelta

import numpy as np
import torch
import torch.distributed as dist

ITERATIONS = 30
TIMEOUT_S = 8
CHOICES = {
    "order": ("zero_first", "forward_first", "zero_last", "accumulates", "quorum_twice"),
    "votes": ("wrapper", "by_hand"),
    "average": ("ddp", "allreduce", "managed_group"),
    "optimizers": ("one", "two", "in_turns", "second_unwrapped"),
    "quorum": ("async", "sync"),
    "spares": (None, None, None, "joiner_is_spare", "joiner_is_first"),
    "pause": (None, None, None, "all_between_steps", "all_within_step", "one_between_steps", "before_loop"),
    "subclass": (None, None, "group", "transport", "manager", "voter", "optimizer", "model"),
    "state": (
        *("callbacks", "registered", "scheduler", "average_weights", "values", "growing", "object"),
        *("weights_only", "none"),
    ),
}


def generate(seed):
    chance = random.Random(seed)
    return {name: chance.choice(values) for name, values in CHOICES.items()}


@dataclasses.dataclass
class Progress:
    count: int = 0


class Replica:
    """Replica 0 starts the job, and replica 1 joins it."""

    def __init__(self, program, number, lighthouse, folder):
        import torchft

        self.torchft, self.program, self.number, self.folder = torchft, program, number, folder
        torch.manual_seed(0)
        self.inputs = torch.randn(8, 4)
        torch.manual_seed(number)
        self.net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Tanh(), torch.nn.Linear(4, 1))
        parts = [self.net] if program["optimizers"] == "one" else [self.net[0], self.net[2]]
        self.inner = [torch.optim.SGD(part.parameters(), lr=0.02, momentum=0.5) for part in parts]
        self.votes_per_iteration = 2 if program["optimizers"] in ("two", "in_turns") else 1
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.inner[0], 0.9)
        self.extra = {
            "average_weights": torch.zeros(1),
            "values": {"seen": {0}, "pair": (0, b"x"), "array": np.zeros(1), "last": collections.deque([0])},
            "growing": [],
            "object": Progress(),
        }.get(program["state"])
        self.has_paused = False
        while number and not (folder / "trained.0").exists():
            time.sleep(0.02)
        self.store = dist.TCPStore("localhost", 0, is_master=True, wait_for_workers=False)
        self.manager = self.create_manager(lighthouse)
        self.model = self.net
        if program["average"] == "ddp":
            self.model = self.kind(torchft.DistributedDataParallel, "model")(self.manager, self.net)
        self.wrapped = self.inner[: self.votes_per_iteration]
        if program["votes"] == "wrapper":
            wrapper = self.kind(torchft.Optimizer, "optimizer")
            self.wrapped = [wrapper(self.manager, one) for one in self.wrapped]

    def kind(self, base, *names):
        """Return `base`, or the program's subclass of it. Each override changes the result."""
        folder = self.folder

        class Group(base):
            def allreduce(self, tensors, opts):
                return super().allreduce([tensor.mul_(0.5) for tensor in tensors], opts)

        class Transport(base):
            def send_checkpoint(self, *first, **given):
                (folder / "sent").touch()
                return super().send_checkpoint(*first, **given)

        class Manager(base):
            def allreduce(self, tensor, *first, **given):
                return super().allreduce(tensor.mul_(0.5), *first, **given)

        class Voter(base):
            def should_commit(self, *first):
                (folder / "voted").touch()
                return super().should_commit(*first)

        class Optimizer(base):
            def step(self, closure=None):
                torch.nn.utils.clip_grad_value_(self.param_groups[0]["params"], 0.2)
                super().step()

        class Model(base):
            def forward(self, inputs):
                return super().forward(2 * inputs)

        name = self.program["subclass"]
        kinds = {kind.__name__.lower(): kind for kind in (Group, Transport, Manager, Voter, Optimizer, Model)}
        return kinds[name] if name in names else base

    def create_manager(self, lighthouse):
        from torchft.checkpointing import HTTPTransport
        from torchft.manager import WorldSizeMode

        program, timeout = self.program, timedelta(seconds=TIMEOUT_S)
        number = 1 - self.number if program["spares"] == "joiner_is_first" else self.number
        callbacks = (None, None) if program["state"] in ("none", "registered") else (self.load, self.save)
        manager = self.kind(self.torchft.Manager, "manager", "voter")(
            self.kind(self.torchft.ProcessGroupGloo, "group")(timeout),
            *callbacks,
            min_replica_size=1,
            use_async_quorum=program["quorum"] == "async",
            timeout=timeout,
            rank=0,
            world_size=1,
            world_size_mode=WorldSizeMode.FIXED_WITH_SPARES if program["spares"] else WorldSizeMode.DYNAMIC,
            store_addr="localhost",
            store_port=self.store.port,
            lighthouse_addr=lighthouse,
            replica_id=f"train_{number}",
            checkpoint_transport=self.kind(HTTPTransport, "transport")(timeout, 0),
        )
        if program["state"] == "registered":
            for key, part in enumerate([self.net, *self.inner]):
                manager.register_state_dict_fn(str(key), part.load_state_dict, part.state_dict)
        return manager

    def parts(self):
        return (
            [self.net] if self.program["state"] == "weights_only" else [self.net, *self.inner, self.scheduler]
        )

    def save(self):
        return {"parts": [part.state_dict() for part in self.parts()], "extra": self.extra}

    def load(self, state):
        for part, saved in zip(self.parts(), state["parts"], strict=True):
            part.load_state_dict(saved)
        self.extra = state["extra"]

    def is_second_turn(self, optimizers):
        """A script that votes by hand must keep a joiner from beginning in the middle of an iteration."""
        return self.program["votes"] == "by_hand" and optimizers[0] is not self.wrapped[0]

    def begin(self, optimizers):
        for optimizer in optimizers:
            if self.program["votes"] == "by_hand":
                self.manager.start_quorum(shrink_only=self.is_second_turn(optimizers))
            optimizer.zero_grad()
        for optimizer in self.inner[len(self.wrapped) :]:
            optimizer.zero_grad()

    def backward(self, output):
        sign = (2 * self.number - 1) * (self.manager.num_participants() == 2)
        ((output - 1).square().mean() + sign * output.mean()).backward()

    def average(self):
        for parameter in self.net.parameters() if self.model is self.net else ():
            if self.program["average"] == "allreduce":
                self.manager.allreduce(parameter.grad).wait()
            else:
                group = self.torchft.process_group.ManagedProcessGroup(self.manager)
                group.allreduce([parameter.grad], dist.ReduceOp.AVG).wait()

    def update(self, optimizers):
        order = self.program["order"]
        if order == "quorum_twice":
            self.manager.start_quorum(shrink_only=self.is_second_turn(optimizers))
        if order not in ("forward_first", "zero_last"):
            self.begin(optimizers)
        output = self.model(self.inputs)
        if order == "forward_first":
            self.begin(optimizers)
        self.backward(output)
        if order == "accumulates":
            self.backward(self.model(-self.inputs))
        self.pause("all_within_step")
        self.average()
        for optimizer in optimizers:
            if self.program["votes"] == "wrapper":
                before = self.manager.state_dict()["batches_committed"]
                optimizer.step()
                is_committed = self.manager.state_dict()["batches_committed"] > before
            elif is_committed := self.manager.should_commit():
                optimizer.step()
        for optimizer in self.inner[len(self.wrapped) :] if is_committed else ():
            optimizer.step()
        return is_committed

    def turns(self):
        return [[one] for one in self.wrapped] if self.program["optimizers"] == "in_turns" else [self.wrapped]

    def note_commit(self):
        match self.program["state"]:
            case "scheduler":
                self.scheduler.step()
            case "average_weights":
                self.extra.lerp_(self.net[2].bias.detach(), 0.1)
            case "values":
                self.extra["seen"].add(len(self.extra["seen"]))
                self.extra["array"] += 1
                self.extra["last"].append(1)
            case "growing":
                self.extra.append(self.net[2].bias.detach().clone())
            case "object":
                self.extra.count += 1

    def iteration(self):
        return self.manager.current_step() // self.votes_per_iteration

    def pause(self, *names):
        """Pause once for longer than `timeout`, after the join."""
        if self.program["pause"] in names and self.iteration() == ITERATIONS - 3 and not self.has_paused:
            self.has_paused = True
            time.sleep(TIMEOUT_S + 2)

    def wait_for_join(self, seen):
        """Train ever more slowly until the second replica has trained or gone, or is probably a spare."""
        (self.folder / f"trained.{self.number}").touch()
        if not (any(self.folder.glob("*.1")) or (self.program["spares"] and seen > 12)):
            time.sleep(min(0.05 * 1.3**seen, 3))
        return seen + 1

    def train(self):
        """Return what the script would save."""
        if self.program["pause"] == "before_loop":
            time.sleep((TIMEOUT_S + 2) * (1 - self.number))
        turns, seen = self.turns(), 0
        if self.program["order"] == "zero_last":
            self.begin(turns[0])
        while self.iteration() < ITERATIONS:
            for number, turn in enumerate(turns):
                is_committed = self.update(turn)
                if self.program["order"] == "zero_last" and number + 1 < len(turns):
                    self.begin(turns[number + 1])
            if is_committed:
                self.note_commit()
                seen = self.wait_for_join(seen)
                self.pause("all_between_steps", *["one_between_steps"] * self.number)
            if self.program["order"] == "zero_last" and self.iteration() < ITERATIONS:
                self.begin(turns[0])
        weights = torch.nn.utils.parameters_to_vector(self.net.parameters()).tolist()
        return [*weights, self.manager.current_step(), *numbers_in(self.extra)]


def numbers_in(value):
    if isinstance(value, dict):
        return [len(value["seen"]), *value["array"], len(value["last"]), isinstance(value["pair"], tuple)]
    if isinstance(value, Progress):
        return [value.count]
    return [] if value is None else [float(one) for one in value]
