"""Plain loops: optimizers, schedules, changes of structure, and ports of distributed scripts."""

import schedulefree
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import clip_grad_norm_, prune
from torch.optim import lr_scheduler, swa_utils

import ftkit
from tests.parity.catalog import situation
from tests.parity.loop import Loop, Notes
from tests.parity.parts import BATCH, STEPS, Formula, X, Y, decay, mlp, mse, sgd, tensors_of, tokens


def muon_and_adamw(model):
    matrices, others = ([p for p in model.parameters() if (p.dim() == 2) == want] for want in (True, False))
    return [torch.optim.Muon(matrices, 0.02), torch.optim.AdamW(others, 0.02)]


@situation(kind="optimizers", moment="between_optimizers")
def muon_and_adamw_wrapped_one_by_one(run):
    model = mlp()
    return Loop(run, model, *muon_and_adamw(model)).train()


@situation(kind="optimizers")
def muon_and_adamw_in_one_wrapper(run):
    model = mlp()
    optimizers = muon_and_adamw(model)
    return Loop(run, model, optimizers, schedulers=[lr_scheduler.StepLR(o, 3) for o in optimizers]).train()


@situation(kind="optimizers", moment="between_optimizers")
def sparse_adam_beside_adam(run):
    model = Formula(
        lambda m, x: m.net(m.embed(tokens(x)).mean(1)), embed=nn.Embedding(10, 4, sparse=True), net=mlp()
    )
    sparse = torch.optim.SparseAdam(model.embed.parameters(), 0.05)
    return Loop(run, model, sparse, torch.optim.Adam(model.net.parameters(), 0.02)).train()


@situation(kind="optimizers", moment="between_optimizers")
def two_optimizers_share_a_scaler_and_a_clipped_norm(run):
    model = mlp()
    loop = Loop(run, model, sgd(model[0].parameters()), torch.optim.RMSprop(model[2].parameters()))
    scaler = loop.scaler(growth_interval=3)
    for batch in loop:
        for x, y in ftkit.parts(batch):
            scaler.scale(mse(loop.model(x), y)).backward()
        for optimizer in loop.optimizers:
            scaler.unscale_(optimizer)
        clip_grad_norm_(model.parameters(), 0.2)
        loop.step(scaler)
        scaler.update()
    return loop.finish() | {"scale": scaler.get_scale()}


@situation(kind="optimizers", oracle_size=1, moment="in_backward", tolerance=1e-7)
def lbfgs_with_a_line_search(run):
    """The ranks of DDP would search by different losses, so one process is the oracle."""
    model = mlp()
    loop = Loop(run, model, torch.optim.LBFGS(model.parameters(), max_iter=2, line_search_fn="strong_wolfe"))
    for batch in loop:

        def closure(batch=batch):
            loop.optimizers[0].zero_grad()
            total = ftkit.PlannedSum(loop.manager) if run.is_planned else None
            for x, y in ftkit.parts(batch):
                loss = mse(loop.model(x), y)
                loss.backward()
                if run.is_planned:
                    total.add(loss)
            return total.total() / run.size if run.is_planned else loss

        loop.step(closure=closure)
    return loop.finish()


@situation(kind="healing")
def overflow_on_one_rank_skips_the_update(run):
    loop = Loop(run, mlp())
    scaler = loop.scaler(growth_interval=2)
    for batch in loop.over(lambda *place: (*loop.batch(*place), float("inf") if place == (2, 1) else 1.0)):
        for x, y, factor in ftkit.parts(batch):
            scaler.scale(mse(loop.model(x), y) * factor).backward()
        loop.step(scaler)
        scaler.update()
    return loop.finish() | {"scale": scaler.get_scale()}


@situation(kind="healing")
def schedule_free_adamw(run):
    model = mlp()
    optimizer = schedulefree.AdamWScheduleFree(model.parameters(), 0.02, warmup_steps=3)
    optimizer.train()
    result = Loop(run, model, optimizer).train()
    optimizer.eval()
    return result


@situation(kind="healing")
def warm_up_then_cosine_with_nadam(run):
    model = mlp()
    optimizer = torch.optim.NAdam(model.parameters(), 0.02)
    phases = [
        lr_scheduler.LinearLR(optimizer, 0.1, total_iters=3),
        lr_scheduler.CosineAnnealingLR(optimizer, 5),
    ]
    return Loop(run, model, optimizer, schedulers=[lr_scheduler.SequentialLR(optimizer, phases, [3])]).train()


@situation(kind="healing")
def exponential_average_of_the_weights(run):
    model = mlp()
    average = swa_utils.AveragedModel(model, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.8))
    loop = Loop(run, model, shared={"average": average})
    for batch in loop:
        for x, y in ftkit.parts(batch):
            mse(loop.model(x), y).backward()
        loop.step()
        if loop.committed:
            average.update_parameters(model)
    return loop.finish() | {"average": tensors_of(average)}


class Change:
    """A change of structure that a joining replica makes before it loads the rest of the state."""

    def __init__(self, function):
        self.function, self.made = function, False

    def make(self):
        if not self.made:
            self.function()
        self.made = True

    def state_dict(self):
        return {"made": self.made}

    def load_state_dict(self, state):
        if state["made"]:
            self.make()


def train_with_change(run, model, optimizer, function):
    change = Change(function)
    loop = Loop(run, model, optimizer, shared={"change": change})
    for batch in loop:
        if loop.number == 2:
            change.make()
        for x, y in ftkit.parts(batch):
            mse(loop.model(x), y).backward()
        loop.step()
    return loop.finish()


@situation(kind="healing")
def pruning_in_the_middle(run):
    model = mlp()
    return train_with_change(
        run, model, sgd(model.parameters()), lambda: prune.l1_unstructured(model[0], "weight", 0.5)
    )


@situation(kind="healing")
def parameter_group_added_in_the_middle(run):
    model = mlp()
    optimizer = torch.optim.Adam(model[2].parameters(), 0.02)

    def add():
        model[0].zero_grad()
        optimizer.add_param_group({"params": model[0].parameters(), "lr": 0.005})

    return train_with_change(run, model, optimizer, add)


@situation(kind="ports", oracle_size=1)
def gradients_from_autograd_grad_are_clipped(run):
    model = mlp()
    loop = Loop(run, model)
    for batch in loop:
        for x, y in ftkit.parts(batch):
            gradients = torch.autograd.grad(mse(loop.model(x), y), [*model.parameters()])
            for parameter, gradient in zip(model.parameters(), gradients, strict=True):
                parameter.grad = gradient
        if run.ftkit:
            ftkit.clip_grad_norm_(loop.manager, model.parameters(), 0.1)
        else:
            clip_grad_norm_(model.parameters(), 0.1)
        loop.step()
    return loop.finish()


@situation(kind="ports")
def loss_made_only_of_input_gradients_is_clipped(run):
    """A force field is trained on the derivative of its energy with respect to the input."""
    model = mlp()
    loop = Loop(run, model)
    for batch in loop:
        for x, y in ftkit.parts(batch):
            energy = loop.model(x.requires_grad_()).square().sum()
            mse(torch.autograd.grad(energy, x, create_graph=True)[0], y).backward()
        clip_grad_norm_(model.parameters(), 0.1)
        loop.step()
    return loop.finish()


@situation(kind="ports")
def loss_normalized_by_an_all_reduced_count(run):
    loop = Loop(run, mlp())
    for batch in loop:
        count = loop.mean_over(batch, lambda _, y: (y > 0).sum())
        for x, y in ftkit.parts(batch):
            ((loop.model(x) - y)[y > 0].square().sum() / count).backward()
        loop.step()
    return loop.finish()


@situation(kind="ports", oracle_size=1)
def contrastive_loss_over_gathered_rows(run):
    loop = Loop(run, mlp())
    for batch in loop:
        for x, y in ftkit.parts(batch):
            rows = torch.cat([loop.model(x), y], 1)
            left, right = (ftkit.all_gather(loop.manager, rows, **loop.mesh)[0] if run.ftkit else rows).chunk(
                2, 1
            )
            nn.functional.cross_entropy(left @ right.T, torch.arange(len(left))).backward()
        loop.step()
    return loop.finish()


@situation(kind="ports", step=4)
def nested_loop_over_a_rollout(run):
    """As in PPO, three steps train on what the policy produced at the start of a round."""
    model, notes = mlp(), Notes(round=-1, old=torch.zeros(2 * BATCH, 4))
    loop = Loop(run, model, shared={"rollout": notes})
    for batch in loop.over(lambda _, rank: torch.arange(rank, 2 * BATCH, run.size)):
        if notes["round"] != loop.number // 3:
            notes.update(round=loop.number // 3, old=model(X[: 2 * BATCH]).detach())
        for rows in ftkit.parts(batch):
            ratio = (loop.model(X[rows]) - notes["old"][rows]).exp()
            (-torch.min(ratio * Y[rows], ratio.clamp(0.9, 1.1) * Y[rows]).mean()).backward()
        loop.step()
    return loop.finish()


@situation(kind="ports", refused="ConfigError: .*identical batches", steps_before_refusal=2)
def script_that_takes_every_replica_for_rank_zero(run):
    rank = dist.get_rank() if run.ftkit and dist.is_initialized() else 0
    loop = Loop(run, mlp())
    for batch in loop.over(lambda number, _: torch.arange(number * BATCH + rank, (number + 1) * BATCH, 2)):
        for rows in ftkit.parts(batch):
            mse(loop.model(X[rows]), Y[rows]).backward()
        loop.step()
    return loop.finish()


@situation(kind="ports", refused_after_kill="ConfigError: .* repeats batches")
def iterator_that_starts_again_after_a_restart(run):
    """The script is wrong after a restart, so the test requires a refusal instead of equal weights."""
    batches = zip(X[run.index :: run.size].split(2), Y[run.index :: run.size].split(2), strict=True)
    loop = Loop(run, mlp())
    if run.follows_advice:  # A prepared loader replaces the iterator.
        return loop.train()
    for _ in loop:
        x, y = next(batches)
        mse(loop.model(x), y).backward()
        loop.step()
    return {"steps": loop.finish()["steps"]}


@situation(kind="loaders", oracle_size=1)
def global_batch_in_uneven_micro_batches(run):
    loop, data = Loop(run, mlp()), torch.utils.data.TensorDataset(X[:76], Y[:76])
    if run.ftkit:
        loader = ftkit.DataLoader(
            loop.manager, data, 3, shuffle=False, global_batch_size=10, epochs=1, **loop.mesh
        )
    else:
        loader = ([batch] for batch in torch.utils.data.DataLoader(data, 10))
    for batches in loader:
        loop.begin()
        for x, y in batches:
            (mse(loop.model(x), y) * getattr(loader, "loss_scale", 1)).backward()
        loop.step()
    return loop.finish()


@situation(kind="size", starts_late=True)
def first_step_waits_for_the_expected_replicas(run):
    model = mlp()
    optimizer = sgd(model.parameters())
    return Loop(
        run, model, optimizer, schedulers=[lr_scheduler.OneCycleLR(optimizer, 0.1, STEPS + 1)]
    ).train()


@situation(kind="optimizers")
def sharpness_aware_step_with_a_local_first_pass(run):
    model = mlp()
    loop = Loop(run, model)
    for batch in loop:
        for x, y in ftkit.parts(batch):
            with loop.model.no_sync():
                mse(loop.model(x), y).backward()
            before = [p.detach().clone() for p in model.parameters()]
            for parameter in model.parameters():
                parameter.data.add_(parameter.grad, alpha=0.1)
            model.zero_grad()
            mse(loop.model(x), y).backward()
        for parameter, old in zip(model.parameters(), before, strict=True):
            parameter.data.copy_(old)
        loop.step()
    return loop.finish()


@situation(kind="ports")
def evaluation_between_steps_drives_a_plateau_schedule(run):
    model = mlp(nn.BatchNorm1d(6))
    optimizer = sgd(model.parameters())
    plateau = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=1, threshold=0.5)
    loop = Loop(run, model, optimizer, shared={"plateau": plateau})
    for batch in loop:
        for x, y in ftkit.parts(batch):
            mse(loop.model(x), y).backward()
        loop.step()
        if loop.committed:
            with torch.no_grad():
                error = mse(loop.model.eval()(X[loop.rank :: run.size]), Y[loop.rank :: run.size])
            loop.model.train()
            plateau.step(loop.mean(error))
    return loop.finish()


def decay_over_the_prepared_length(run):
    """Accumulate by the batch's index; see test_absent.py."""
    model, rows = mlp(), range(64)
    optimizer, sampler = (
        sgd(model.parameters()),
        torch.utils.data.DistributedSampler(rows, run.size, run.index),
    )
    loader = torch.utils.data.DataLoader(rows, BATCH // run.size, sampler=sampler)
    if run.ftkit:
        manager = ftkit.Manager()
        model, optimizer, loader = ftkit.prepare(manager, model, optimizer, loader)
        schedule = ftkit.prepare(manager, decay(optimizer, 3 * len(loader) // 2))
    else:
        model, schedule = nn.parallel.DistributedDataParallel(model), decay(optimizer, 3 * len(loader) // 2)
    for _ in manager.epochs(3) if run.ftkit else range(3):
        for index, batch in (ftkit.enumerate if run.ftkit else enumerate)(loader):
            run.reached("before_forward", schedule.last_epoch)
            mse(model(X[batch]), Y[batch]).backward()
            if index % 2:
                optimizer.step()
                optimizer.zero_grad()
                schedule.step()
    return {}


@situation(kind="optimizers", layout="copies")
def prepared_zero_redundancy_optimizer(run):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    if run.ftkit:
        torch.distributed.init_process_group("gloo")
    net, place = mlp(), (1, 0) if run.ftkit else ()
    optimizer = ZeroRedundancyOptimizer(net.parameters(), torch.optim.Adam, lr=0.01)
    sampler, schedule = torch.utils.data.DistributedSampler(range(32), *place), decay(optimizer, 12)
    loader = torch.utils.data.DataLoader(range(32), BATCH // run.size, sampler=sampler)
    if run.ftkit:
        manager = ftkit.Manager()
        model, optimizer, loader, _ = ftkit.prepare(manager, net, optimizer, loader, schedule)
    else:
        model = nn.parallel.DistributedDataParallel(net)
    for _ in manager.epochs(3) if run.ftkit else range(3):
        for batch in loader:
            step = schedule.last_epoch
            run.reached("before_forward", step)
            run.watch_backward(net, step)
            optimizer.zero_grad()
            for rows in ftkit.parts(batch):
                mse(model(X[rows]), Y[rows]).backward()
            optimizer.step()
            schedule.step()
            run.reached("after_step", step)
    if run.ftkit:
        manager.shutdown()
    return dict(net.named_parameters())
