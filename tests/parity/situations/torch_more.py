"""Plain loops: variants of the other situations, with three replicas, late changes and lone survivors."""

import torch
from torch import nn
from torch.nn.utils import clip_grad_norm_, prune
from torch.optim import lr_scheduler

import ftkit
from tests.parity.catalog import situation
from tests.parity.loop import Loop
from tests.parity.parts import BATCH, STEPS, Formula, X, Y, mlp, mse, sgd, tensors_of, tokens
from tests.parity.situations.torch_loops import muon_and_adamw
from tests.parity.situations.torch_models import codebook


def train_on_global_batches(run, loop, step=None):
    """Train on the same samples in each step, however many replicas are present."""
    if run.is_planned:  # The setting does that by itself.
        return loop.train()
    data = torch.utils.data.TensorDataset(X[: STEPS * BATCH], Y[: STEPS * BATCH])
    if run.ftkit:
        loader = ftkit.DataLoader(
            loop.manager, data, 2, shuffle=False, global_batch_size=BATCH, epochs=1, **loop.mesh
        )
    else:
        loader = ([batch] for batch in torch.utils.data.DataLoader(data, BATCH))
    for batches in loader:
        loop.begin()
        for x, y in batches:
            (mse(loop.model(x), y) * getattr(loader, "loss_scale", 1)).backward()
        loop.step()
    return loop.finish()


@situation(kind="forward", replicas=3, oracle_size=3, victim=0, moment="in_backward", extended=True)
def three_replicas_lose_the_one_whose_buffers_count(run):
    return Loop(run, mlp(nn.BatchNorm1d(6), codebook())).train()


@situation(
    kind="optimizers", oracle_size=1, rejoins=False, victim=0, moment="between_optimizers", tolerance=1e-6
)
def survivor_goes_on_alone_after_a_kill_between_optimizers(run):
    model = mlp()
    return train_on_global_batches(run, Loop(run, model, *muon_and_adamw(model)))


@situation(
    kind="tensors", replicas=3, oracle_size=1, rejoins=False, victim=0, moment="in_backward", extended=True
)
def two_of_three_go_on_with_sparse_and_complex_gradients(run):
    def forward(m, x):
        return (torch.fft.fft(m.embed(tokens(x)).mean(1)) @ m.weight).conj().imag

    weight = nn.Parameter(torch.randn(4, 4, dtype=torch.complex128))
    model = Formula(forward, embed=nn.Embedding(10, 4, sparse=True), weight=weight)
    optimizers = torch.optim.SparseAdam(model.embed.parameters(), 0.05), torch.optim.Adam([weight], 0.02)
    return train_on_global_batches(run, Loop(run, model, *optimizers))


@situation(kind="tensors", oracle_size=1, extended=True)
def gradient_with_the_negative_bit_and_a_conjugate_parameter(run):
    def forward(m, x):
        return (torch.complex(x @ m.left, x @ m.right).conj() @ m.mix).real

    parts = {name: nn.Parameter(torch.randn(4, 4)) for name in ("left", "right")}
    model = Formula(forward, mix=nn.Parameter(torch.randn(4, 4, dtype=torch.complex128).conj()), **parts)
    return Loop(run, model).train()


def train_with_a_late_switch(run, module, passes=1):
    loop = Loop(run, mlp(module))
    for batch in loop:
        module.is_on = loop.number >= 3
        for x, y in ftkit.parts(batch):
            sum(mse(loop.model(x * (1 + i)), y) for i in range(passes)).backward()
        loop.step()
    return loop.finish()


def running_center(rows=1):
    def center(m, x):
        result = x - m.center.mean(0)
        if m.is_on:
            m.center.data.lerp_(x.detach().mean(0), 0.5)
        return result

    return Formula(center, center=torch.zeros(rows, 6))


@situation(kind="forward", victim=0, extended=True)
def buffer_that_first_changes_late(run):
    return train_with_a_late_switch(run, running_center())


@situation(kind="forward")
def large_buffer_that_is_first_written_late_through_data(run):
    return train_with_a_late_switch(run, running_center(rows=200))


@situation(kind="forward")
def buffer_that_first_changes_late_with_two_forward_passes(run):
    return train_with_a_late_switch(run, running_center(), passes=2)


@situation(kind="forward", step=3, moment="in_backward", victim=1)
def kill_in_the_step_in_which_a_buffer_first_changes(run):
    return train_with_a_late_switch(run, running_center())


def train_with_a_reset_between_steps(run, ranks):
    shift = Formula(lambda m, x: x - m.center, center=torch.zeros(6))
    loop = Loop(run, mlp(shift))
    for batch in loop:
        for x, y in ftkit.parts(batch):
            mse(loop.model(x), y).backward()
        loop.step()
        if loop.committed and loop.number == 3 and run.index in ranks:
            shift.center.fill_(x.mean())
    return loop.finish()


@situation(kind="forward", victim=1, extended=True)
def script_resets_a_buffer_from_its_own_batch_between_steps(run):
    return train_with_a_reset_between_steps(run, ranks=range(run.size))


@situation(kind="forward", victim=1, step=3, moment="before_forward")
def replica_rejoins_just_after_the_script_has_reset_a_buffer(run):
    return train_with_a_reset_between_steps(run, ranks=range(run.size))


@situation(kind="forward", victim=1, extended=True)
def buffer_that_only_rank_zero_resets_reaches_the_others(run):
    """It arrives one step later than under DDP, so the weights are not compared."""
    result = train_with_a_reset_between_steps(run, ranks=(0,))
    return {name: result[name] for name in ("steps", "1.center")}


@situation(kind="forward", victim=1, extended=True)
def batch_norm_and_a_codebook_with_accumulation(run):
    loop = Loop(run, mlp(nn.BatchNorm1d(6), codebook()))
    for batch in loop:
        for x, y in ftkit.parts(batch):
            with loop.model.no_sync():
                mse(loop.model(x), y).backward()
            mse(loop.model(y), x).backward()
        loop.step()
    return loop.finish()


@situation(kind="forward", victim=1, moment="in_backward")
def codebook_of_a_model_that_trains_in_evaluation_mode(run):
    loop = Loop(run, mlp(codebook()))
    loop.model.eval()
    return loop.train()


@situation(kind="forward", never_warns="diverged|differ", extended=True)
def data_dependent_initialization_trains_to_the_end(run):
    def normalize(m, x):
        if not m.is_initialized:
            m.shift.data = -x.detach().mean(0)
            m.is_initialized.fill_(True)
        return x + m.shift

    layer = Formula(normalize, shift=nn.Parameter(torch.zeros(6)), is_initialized=torch.tensor(False))
    return {"steps": Loop(run, mlp(layer)).train()["steps"]}


@situation(kind="forward", never_warns="diverged|differ", step=6, steps_before_refusal=2, extended=True)
def weights_that_one_late_forward_pass_resets_train_to_the_end(run):
    def revive(m, x):
        if loop.number in (2, 3):
            m.codes.data[0] = x.detach()[0]
        return x + m.codes.mean(0)

    loop = Loop(run, mlp(Formula(revive, codes=nn.Parameter(torch.randn(3, 6)))))
    return {"steps": loop.train()["steps"]}


@situation(kind="healing", victim=0, extended=True)
def global_pruning_twice_that_the_joiner_never_runs(run):
    model = mlp()
    loop = Loop(run, model, torch.optim.Adam(model.parameters(), 0.02))
    for batch in loop:
        if loop.number in (1, 3) and loop.committed:  # A repeated step must not prune again.
            weights = [(model[0], "weight"), (model[2], "weight")]
            prune.global_unstructured(weights, prune.L1Unstructured, amount=0.2)
        if loop.number == 7:
            prune.remove(model[0], "weight")
        for x, y in ftkit.parts(batch):
            mse(loop.model(x), y).backward()
        loop.step()
    return loop.finish()


@situation(kind="healing", oracle_size=1, extended=True)
def unfrozen_layer_gets_a_group_under_a_schedule(run):
    model = mlp()
    model[0].requires_grad_(False)
    optimizer = torch.optim.AdamW(model[2].parameters(), 0.02)
    loop = Loop(run, model, optimizer, schedulers=[lr_scheduler.ExponentialLR(optimizer, 0.9)])
    for batch in loop:
        if loop.number == 2:
            optimizer.add_param_group({"params": model[0].requires_grad_().parameters(), "lr": 0.005})
        for x, y in ftkit.parts(batch):
            mse(loop.model(x), y).backward()
        loop.step()
    return loop.finish()


@situation(kind="healing", oracle_size=1, extended=True)
def head_is_replaced_and_its_group_is_swapped(run):
    model = mlp()
    optimizer = torch.optim.Adam([{"params": model[i].parameters()} for i in (0, 2)], 0.02)
    loop = Loop(run, model, optimizer)
    for batch in loop:
        if loop.number == 2:
            for parameter in optimizer.param_groups.pop()["params"]:
                del optimizer.state[parameter]
            torch.manual_seed(5)
            model[2] = nn.Sequential(nn.Linear(6, 3), nn.GELU(), nn.Linear(3, 4))
            optimizer.add_param_group({"params": model[2].parameters()})
        for x, y in ftkit.parts(batch):
            mse(loop.model(x), y).backward()
        loop.step()
    return loop.finish()


@situation(kind="healing", oracle_size=1)
def frozen_layer_leaves_the_optimizer(run):
    model = mlp()
    optimizer = torch.optim.Adam([{"params": model[i].parameters()} for i in (0, 2)], 0.02)
    loop = Loop(run, model, optimizer)
    for batch in loop:
        if loop.number == 2:
            for parameter in optimizer.param_groups.pop(0)["params"]:
                del optimizer.state[parameter.requires_grad_(False)]
        for x, y in ftkit.parts(batch):
            mse(loop.model(x), y).backward()
        loop.step()
    return loop.finish()


@situation(kind="optimizers", moment="between_optimizers", victim=0, extended=True)
def each_of_three_optimizers_clips_steps_and_resets_in_turn(run):
    model = mlp(nn.LayerNorm(6))
    loop = Loop(run, model, *(sgd(model[i].parameters()) for i in (0, 1, 3)))

    def batches():
        while (number := loop.manager.start_step() if run.ftkit else loop.number) < STEPS:
            yield loop.batch(number, loop.rank)

    for batch in loop.planned(loop.batch) if run.is_planned else batches():
        number = loop.manager.current_step() if run.ftkit else loop.number
        for x, y in ftkit.parts(batch):
            mse(loop.model(x), y).backward()
        for optimizer in loop.optimizers:
            clip_grad_norm_(optimizer.param_groups[0]["params"], 0.1)
            optimizer.step()
            run.reached("between_optimizers", number)
            optimizer.zero_grad()
        loop.number = loop.manager.current_step() if run.ftkit else number + 1
    return loop.finish()


@situation(kind="optimizers", moment="in_backward", extended=True)
def second_optimizer_steps_in_every_other_step(run):
    model = mlp()
    loop = Loop(run, model, sgd(model[0].parameters()), torch.optim.Adam(model[2].parameters(), 0.02))
    for batch in loop:
        for x, y in ftkit.parts(batch):
            mse(loop.model(x), y).backward()
        for optimizer in loop.optimizers[: 1 + loop.number % 2]:
            optimizer.step()
        loop.number = loop.manager.current_step() if run.ftkit else loop.number + 1
    return loop.finish()


@situation(kind="optimizers", moment="between_optimizers", extended=True)
def two_wrapped_models_share_a_backward_pass(run):
    encoder, decoder = mlp(), mlp(nn.BatchNorm1d(6))
    optimizers = sgd(encoder.parameters()), torch.optim.Adam(decoder.parameters(), 0.02, eps=1e-3)
    loop = Loop(run, encoder, *optimizers, shared={"decoder": decoder})
    wrapped = loop.wrap(decoder)
    for batch in loop:
        for x, y in ftkit.parts(batch):
            mse(wrapped(loop.model(x)), y).backward()
        loop.step()
    return loop.finish() | {"decoder": tensors_of(decoder)}


@situation(kind="ports", warns="averaged only in step.*clip", extended=True)
def torch_clips_assigned_gradients_before_they_are_averaged(run):
    """DDP never averages such gradients. ftkit does so too late for the clipping, and must say so."""
    model = mlp()
    loop = Loop(run, model)
    for batch in loop:
        for x, y in ftkit.parts(batch):
            gradients = torch.autograd.grad(mse(loop.model(x), y), [*model.parameters()])
            for parameter, gradient in zip(model.parameters(), gradients, strict=True):
                parameter.grad = gradient
        clip_grad_norm_(model.parameters(), 0.1)
        loop.step()
    return {"steps": loop.finish()["steps"]}


@situation(kind="ports", oracle_size=1, extended=True)
def model_that_returns_its_input_gradient_is_clipped(run):
    def forces(m, x):
        return torch.autograd.grad(m.net(x.requires_grad_()).square().sum(), x, create_graph=True)[0]

    loop = Loop(run, Formula(forces, net=mlp()))
    for batch in loop:
        for x, y in ftkit.parts(batch):
            mse(loop.model(x), y).backward()
        clip_grad_norm_(loop.module.parameters(), 0.1)
        loop.step()
    return loop.finish()


@situation(kind="ports", oracle_size=1)
def second_derivative_in_evaluation_mode_is_clipped(run):
    loop = Loop(run, mlp())
    loop.model.eval()
    for batch in loop:
        for x, y in ftkit.parts(batch):
            (first,) = torch.autograd.grad(loop.model(x.requires_grad_()).sum(), x, create_graph=True)
            mse(torch.autograd.grad(first.sum(), x, create_graph=True)[0], y).backward()
        clip_grad_norm_(loop.module.parameters(), 0.01)
        loop.step()
    return loop.finish()


@situation(kind="ports", oracle_size=1, extended=True)
def inner_step_of_meta_learning_stays_local(run):
    """A task has two samples, and the single process of the oracle has the tasks of all ranks."""
    model = mlp()
    loop = Loop(run, model)
    for batch in loop:
        for x, y in ftkit.parts(batch):
            losses = []
            for inputs, targets in zip(x.split(2), y.split(2), strict=True):
                inner = torch.autograd.grad(
                    mse(loop.model(inputs), targets), [*model.parameters()], create_graph=True
                )
                adapted = {n: p - 0.1 * g for (n, p), g in zip(model.named_parameters(), inner, strict=True)}
                losses.append(mse(torch.func.functional_call(model, adapted, -inputs), targets))
            torch.stack(losses).mean().backward()
        clip_grad_norm_(model.parameters(), 0.1)
        loop.step()
    return loop.finish()


@situation(kind="ports", never_warns="identical|repeats")
def few_batches_that_recur_in_every_epoch_cause_no_warning(run):
    loop = Loop(run, mlp())
    for batch in loop.over(lambda number, rank: loop.batch(number % 2, rank)):
        for x, y in ftkit.parts(batch):
            mse(loop.model(x), y).backward()
        loop.step()
    return loop.finish()


@situation(kind="ports", never_warns="identical|repeats", extended=True)
def equal_inputs_with_different_targets_cause_no_warning(run):
    loop = Loop(run, mlp())
    for batch in loop:
        for _, y in ftkit.parts(batch):
            mse(loop.model(X[: len(y)]), y).backward()
        loop.step()
    return loop.finish()


@situation(
    kind="ports",
    replicas=3,
    refused="ConfigError: .*identical batches",
    steps_before_refusal=2,
    extended=True,
)
def two_of_three_replicas_share_a_shard(run):
    loop = Loop(run, mlp())
    for batch in loop.over(lambda number, rank: torch.arange(BATCH)[rank % 2 :: 2] + number * BATCH):
        for rows in ftkit.parts(batch):
            mse(loop.model(X[rows]), Y[rows]).backward()
        loop.step()
    return loop.finish()


@situation(kind="tensors", extended=True)
def buffers_of_unusual_types_and_layouts_change(run):
    def forward(m, x):
        m.seen |= x.detach()[0] > 0
        m.half_mean.lerp_(x.detach().mean(0).half(), 0.5)
        m.phase.mul_(torch.polar(torch.ones(()), x.detach().mean()))
        m.table.add_(x.detach()[[0, 1, -1]])
        m.ring = m.ring.roll(1)
        return x * (1 + m.seen + m.half_mean + m.phase.real + m.table.mean(0) + m.ring + m.wide) / 8

    buffers = {
        "seen": torch.zeros(6, dtype=torch.bool),
        "half_mean": torch.zeros(6).half(),
        "phase": torch.ones(6, dtype=torch.complex128),
        "table": torch.zeros(6, 3).t(),
        "ring": torch.arange(6, dtype=torch.uint8),
        "wide": torch.ones(12)[::2],
    }
    return Loop(run, mlp(Formula(forward, **buffers))).train()


@situation(kind="tensors", oracle_size=1, extended=True)
def sparse_adjacency_in_a_buffer_and_a_functional_sparse_embedding(run):
    def forward(m, x):
        rows = nn.functional.embedding(tokens(x), m.table, sparse=True).mean(1)
        return (m.graph @ m.net(rows).T).T

    parts = {"table": nn.Parameter(torch.randn(10, 4)), "graph": torch.eye(4).roll(1, 0).to_sparse()}
    return Loop(run, Formula(forward, net=mlp(), **parts)).train()


@situation(kind="forward", victim=1, moment="in_backward", extended=True)
def buffer_is_registered_late_and_then_changes(run):
    """DDP broadcasts a new buffer only if the model had some buffer when it was wrapped."""

    def center(m, x):
        if m.is_on and not hasattr(m, "center"):
            m.register_buffer("center", x.detach().mean(0))
        elif m.is_on:
            m.center = m.center.lerp(x.detach().mean(0), 0.5)
        return x - getattr(m, "center", 0)

    return train_with_a_late_switch(run, Formula(center, constant=torch.ones(1)))


@situation(kind="forward", victim=1, moment="in_backward")
def target_pass_without_gradients_updates_the_codebook(run):
    loop = Loop(run, mlp(nn.BatchNorm1d(6), codebook()))
    for batch in loop:
        for x, y in ftkit.parts(batch):
            with torch.no_grad():
                target = loop.model(y)
            mse(loop.model(x), target + y).backward()
        loop.step()
    return loop.finish()


@situation(kind="forward", victim=1, moment="in_backward", extended=True)
def queue_is_filled_after_the_backward_pass(run):
    queue = Formula(lambda m, x: x - m.rows.mean(0), rows=torch.zeros(4, 6))
    loop = Loop(run, mlp(queue))
    for batch in loop:
        for x, y in ftkit.parts(batch):
            mse(loop.model(x), y).backward()
            queue.rows[loop.number % 4] = x.mean()
        loop.step()
    return loop.finish()


@situation(kind="healing", oracle_size=1, extended=True)
def embedding_grows_in_place_with_its_optimizer_state(run):
    model = Formula(lambda m, x: m.embed(tokens(x)).mean(1) + m.embed.weight[-1], embed=nn.Embedding(10, 4))
    optimizer = torch.optim.Adam(model.parameters(), 0.02)
    loop = Loop(run, model, optimizer)
    for batch in loop:
        if loop.number == 2:
            old = model.embed.weight
            model.embed.weight = new = nn.Parameter(torch.cat([old.detach(), torch.ones(2, 4)]))
            del optimizer.state[old]
            optimizer.param_groups[0]["params"] = [new]
        for x, y in ftkit.parts(batch):
            mse(loop.model(x), y).backward()
        loop.step()
    return loop.finish()


@situation(kind="optimizers", oracle_size=1, moment="between_optimizers", extended=True)
def loss_weight_outside_the_model_has_its_own_optimizer(run):
    model, weight = mlp(), nn.ParameterList([torch.zeros(())])
    optimizers = sgd(model.parameters()), torch.optim.Adam(weight.parameters(), 0.1)
    loop = Loop(run, model, *optimizers, shared={"weight": weight})
    for batch in loop:
        for x, y in ftkit.parts(batch):
            (mse(loop.model(x), y) * weight[0].neg().exp() + weight[0]).backward()
        loop.step()
    return loop.finish() | {"weight": weight[0]}
