"""Plain loops: kinds of tensors, state that the forward pass changes, and the options of DDP."""

import torch
from torch import nn
from torch.ao.quantization import FakeQuantize
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.utils import parametrizations
from torch.utils.checkpoint import checkpoint

import ftkit
from tests.parity.catalog import situation
from tests.parity.loop import Loop
from tests.parity.parts import Formula, X, mlp, mse, tokens


@situation(kind="tensors", oracle_size=1)
def complex_weight_used_as_its_adjoint(run):
    """DDP itself raises an error for a gradient with the conjugate bit, so one process is the oracle."""
    weight = nn.Parameter(torch.randn(4, 4, dtype=torch.complex128))
    model = Formula(lambda m, x: (torch.fft.fft(x) @ m.weight.mH).abs(), weight=weight)
    return Loop(run, model).train()


@situation(kind="tensors")
def buffers_that_are_conjugate_and_negative_views(run):
    phase = torch.randn(6, dtype=torch.complex128)
    shift = Formula(
        lambda m, x: x * m.phase.real + m.sine, phase=phase.conj(), sine=phase.clone().conj().imag
    )
    return Loop(run, mlp(shift), broadcast_buffers=False).train()


@situation(kind="tensors")
def sparse_embedding_bag_with_adagrad(run):
    model = Formula(lambda m, x: m.bag(tokens(x)), bag=nn.EmbeddingBag(10, 4, sparse=True))
    return Loop(run, model, torch.optim.Adagrad(model.parameters(), 0.1)).train()


@situation(kind="tensors")
def channels_last_convolution(run):
    layers = nn.Linear(4, 18), nn.Unflatten(1, (2, 3, 3)), nn.Conv2d(2, 4, 3), nn.Flatten()
    model = nn.Sequential(*layers).to(memory_format=torch.channels_last)
    return Loop(run, model, torch.optim.AdamW(model.parameters(), 0.01, fused=True)).train()


@situation(kind="tensors", tolerance=1e-6)
def layers_of_three_dtypes(run):
    def forward(m, x):
        return m.wide(m.narrow(m.single(x.float()).bfloat16()).double())

    layers = {
        "single": nn.Linear(4, 5).float(),
        "narrow": nn.Linear(5, 3).bfloat16(),
        "wide": nn.Linear(3, 4),
    }
    return Loop(run, Formula(forward, **layers)).train()


@situation(kind="tensors")
def lazy_modules_after_a_dry_run(run):
    model = nn.Sequential(nn.LazyLinear(6), nn.Tanh(), nn.LazyLinear(4))
    model(X[:2])
    return Loop(run, model).train()


class Tagged(nn.Parameter):
    pass


@situation(kind="tensors")
def parameter_subclass(run):
    model = mlp()
    model[0].weight = Tagged(model[0].weight.detach())
    return Loop(run, model).train()


@situation(kind="tensors")
def transposed_scalar_and_empty_parameters(run):
    tensors = {"weight": torch.randn(4, 4).t(), "scale": torch.tensor(0.5), "nothing": torch.zeros(0, 3)}
    parameters = {name: nn.Parameter(tensor) for name, tensor in tensors.items()}
    return Loop(run, Formula(lambda m, x: x @ m.weight * m.scale + m.nothing.sum(), **parameters)).train()


@situation(kind="tensors")
def tied_weights_around_an_lstm(run):
    parts = {"embed": nn.Embedding(10, 4), "lstm": nn.LSTM(4, 4, batch_first=True), "head": nn.Linear(4, 10)}
    model = Formula(lambda m, x: m.head(m.lstm(m.embed(tokens(x)))[0]).logsumexp(2), **parts)
    model.head.weight = model.embed.weight
    return Loop(run, model).train()


def growing_bank():
    def remember(m, x):
        m.bank = torch.cat([m.bank, x.detach().mean(0, keepdim=True)])
        return x - m.bank.mean(0)

    return Formula(remember, bank=torch.zeros(1, 6))


@situation(kind="tensors", victim=1)
def buffer_that_grows_in_every_step(run):
    return Loop(run, mlp(growing_bank())).train()


@situation(kind="tensors", victim=1, tolerance=1e-6)
def fake_quantization_per_channel(run):
    observer = torch.ao.quantization.MovingAveragePerChannelMinMaxObserver
    torch.set_default_dtype(torch.float32)
    fake = FakeQuantize(observer, 0, 255, ch_axis=1, qscheme=torch.per_channel_affine)
    return Loop(run, Formula(lambda m, x: m.net(x.float()), net=mlp(fake))).train()


@situation(kind="forward", victim=1)
def batch_norm_statistics(run):
    return Loop(run, mlp(nn.BatchNorm1d(6))).train()


def codebook():
    def quantize(m, x):
        nearest = torch.cdist(x.detach(), m.codes).argmin(1)
        chosen = m.codes[nearest]
        m.codes.index_add_(0, nearest, 0.2 * (x.detach() - chosen))
        return x + (chosen - x).detach()

    return Formula(quantize, codes=torch.randn(5, 6))


@situation(kind="forward", victim=1)
def moving_average_codebook(run):
    return Loop(run, mlp(codebook())).train()


@situation(kind="forward")
def spectral_norm_power_iteration(run):
    return Loop(run, mlp(parametrizations.spectral_norm(nn.Linear(6, 6), n_power_iterations=1))).train()


@situation(kind="forward")
def counter_in_a_buffer_that_is_not_persistent(run):
    warm_up = Formula(lambda m, x: x * m.calls.add_(1).clamp(max=10).double() / 10)
    warm_up.register_buffer("calls", torch.tensor(0), persistent=False)
    return Loop(run, mlp(warm_up)).train()


def train_with_an_update_in_forward(run, model, layer, update):
    """Let the forward pass of a `Formula` begin with `update`, or follow the advice to move that call."""
    formula = layer.function

    def forward(m, x):
        update(m)
        return formula(m, x)

    if not run.follows_advice:
        layer.function = forward
        return Loop(run, model).train()
    update(layer)
    loop = Loop(run, model)
    for batch in loop:
        for x, y in ftkit.parts(batch):
            mse(loop.model(x), y).backward()
        loop.step()
        if loop.committed:
            update(layer)
    return loop.finish()


@situation(kind="forward")
def layer_that_clamps_its_weight_in_forward(run):
    def clamp(m):
        m.layer.weight.data.clamp_(-0.2, 0.2)

    layer = Formula(lambda m, x: m.layer(x), layer=nn.Linear(6, 6))
    return train_with_an_update_in_forward(run, mlp(layer), layer, clamp)


@situation(kind="forward")
def embedding_with_max_norm_trains_to_the_end(run):
    """Each rank of DDP renormalizes other rows, so the ranks have no common weights to compare."""
    model = Formula(lambda m, x: m.embed(tokens(x)[:, 0]), embed=nn.Embedding(10, 4, max_norm=0.5))
    result = Loop(run, model).train()
    return {"steps": result["steps"], "finite": result["embed.weight"].isfinite().all()}


@situation(kind="options", victim=1)
def buffers_stay_local_without_broadcast(run):
    model = mlp(nn.BatchNorm1d(6))
    result = Loop(run, model, broadcast_buffers=False).train()
    weights = {name: result[name] for name, _ in model.named_parameters()}
    return result if run.index == 0 else weights  # A kill loses local buffers.


@situation(kind="options")
def experts_that_some_ranks_do_not_use(run):
    experts = nn.ModuleList(nn.Linear(4, 4) for _ in range(4))
    model = Formula(
        lambda m, x: m.experts[int(tokens(x)[0, 0]) % 3](m.first(x)), first=mlp(), experts=experts
    )
    optimizer = torch.optim.AdamW(model.parameters(), 0.02, weight_decay=0.1)
    return Loop(run, model, optimizer, find_unused_parameters=True).train()


@situation(kind="options")
def static_graph_with_a_layer_checkpointed_twice(run):
    def twice(m, x):
        return checkpoint(m.layer, checkpoint(m.layer, x, use_reentrant=True), use_reentrant=True)

    return Loop(run, mlp(Formula(twice, layer=nn.Linear(6, 6))), static_graph=True).train()


@situation(kind="options")
def gradients_as_views_of_tiny_buckets(run):
    return Loop(run, mlp(nn.LayerNorm(6)), gradient_as_bucket_view=True, bucket_cap_mb=1e-4).train()


@situation(kind="options")
def ranks_that_initialize_with_different_seeds(run):
    torch.manual_seed(run.index)
    projection = Formula(lambda m, x: x @ m.matrix, matrix=torch.randn(6, 6))
    return Loop(run, mlp(projection), init_sync=True).train()


@situation(kind="options")
def gradients_compressed_by_the_fp16_hook(run):
    loop = Loop(run, mlp())
    loop.model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    return loop.train()


@situation(kind="options", refused="ConfigError: .*(comm_hook|own_hook)")
def communication_hook_of_the_script(run):
    """The hook calls a collective on a fixed process group, which a changing quorum does not have."""

    def own_hook(group, bucket):
        work = torch.distributed.all_reduce(bucket.buffer(), group=group, async_op=True)
        return work.get_future().then(lambda future: future.value()[0])

    loop = Loop(run, mlp())
    loop.model.register_comm_hook(None, own_hook)
    return loop.train()


@situation(kind="options", oracle_size=1)
def sync_batch_norm(run):
    model = mlp(nn.BatchNorm1d(6))
    return Loop(run, nn.SyncBatchNorm.convert_sync_batchnorm(model) if run.size > 1 else model).train()


@situation(kind="options")
def accumulation_under_no_sync(run):
    loop = Loop(run, mlp())
    for batch in loop:
        for x, y in ftkit.parts(batch):
            with loop.model.no_sync():
                mse(loop.model(x[:1]), y[:1]).backward()
            mse(loop.model(x[1:]), y[1:]).backward()
        loop.step()
    return loop.finish()


@situation(kind="tensors")
def weight_norm_and_orthogonal_parametrizations(run):
    layers = parametrizations.weight_norm(nn.Linear(6, 6)), parametrizations.orthogonal(nn.Linear(6, 6))
    return Loop(run, mlp(*layers)).train()


@situation(kind="tensors")
def buffer_that_is_none_until_the_first_forward_pass(run):
    def cached(m, x):
        if m.table is None:
            m.table = torch.arange(x.shape[1]).cos()
        return x * m.table

    return Loop(run, mlp(Formula(cached, table=None))).train()


@situation(kind="forward", moment="in_backward")
def momentum_encoder_updated_in_forward(run):
    @torch.no_grad()
    def follow(m):
        for teacher, student in zip(m.teacher.parameters(), m.student.parameters(), strict=True):
            teacher.lerp_(student, 0.3)

    parts = {"student": mlp(), "teacher": mlp().requires_grad_(False)}
    model = Formula(lambda m, x: m.student(x) - 0.5 * m.teacher(x), **parts)
    return train_with_an_update_in_forward(run, model, model, follow)


class Annealed(nn.Module):
    calls = 0

    def forward(self, x):
        self.calls += 1
        return x * 0.9**self.calls

    def get_extra_state(self):
        return self.calls

    def set_extra_state(self, calls):
        self.calls = calls


@situation(kind="forward")
def counter_in_the_extra_state_of_a_module(run):
    return Loop(run, mlp(Annealed())).train()


@situation(kind="options")
def two_backward_passes_and_a_gradient_hook(run):
    loop = Loop(run, mlp())
    loop.module[0].weight.register_hook(lambda gradient: gradient.clamp(-0.02, 0.02))
    for batch in loop:
        for x, y in ftkit.parts(batch):
            mse(loop.model(x), y).backward()
            mse(loop.model(-x), loop.model(x)).backward()
        loop.step()
    return loop.finish()
