"""State and collectives beside the main model in Trainer, TRL and Accelerate, compared with DDP."""

import copy

import peft
import torch
import transformers
from torch.utils.data import DataLoader

import ftkit
from tests.parity.catalog import situation
from tests.parity.parts import BATCH, X, Y, mlp, mse, sgd, tensors_of
from tests.parity.situations.with_hugging_face import (
    Regression,
    accelerator_of,
    fit,
    fit_language_model,
    grpo,
    llama,
    rows,
)


class Averages(transformers.TrainerCallback):
    """Keep a model, a dict of tensors and a counter in plain attributes."""

    def __init__(self, model):
        self.model, self.num_steps = copy.deepcopy(model).requires_grad_(False), 0
        self.sums = {}

    def on_step_begin(self, args, state, control, **_):
        self.num_steps += 1

    def on_step_end(self, args, state, control, model, **_):
        for average, (name, weight) in zip(self.model.parameters(), model.named_parameters(), strict=True):
            average.lerp_(weight.detach(), 1 / self.num_steps)
            self.sums[name] = self.sums.get(name, 0) + weight.detach()


@situation(kind="healing", moment="in_backward")
def callback_with_an_ema_and_a_counter(run):
    model = Regression()
    averages = Averages(model)
    found = fit(run, model, rows(), averages)
    return found | {"ema": tensors_of(averages.model), "sums": averages.sums, "count": averages.num_steps}


class Follows(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, model, **_):
        weight = next(model.parameters()).detach()
        mean = model.holder.mean
        getattr(mean, "to_local", lambda: mean)().lerp_(
            getattr(weight, "full_tensor", lambda: weight)().sum(), 0.2
        )


@situation(kind="healing", moment="in_backward")
def teacher_that_moves_before_the_trainers_update(run):
    """The callback precedes the vote, so it runs again in a repeated step."""
    model = Regression()
    model.holder = torch.nn.Module()
    model.holder.mean = torch.nn.Parameter(torch.zeros(2, dtype=X.dtype), requires_grad=False)
    return fit(run, model, rows(), Follows())


class Allocate(transformers.TrainerCallback):
    def on_optimizer_step(self, args, state, control, model, **_):
        model.base_model.update_and_allocate(state.global_step)


@situation(kind="healing", tolerance=1e-5, moment="before_forward")
def adalora_prunes_by_scores_from_before_the_kill(run):
    schedule = {"tinit": 1, "tfinal": 1, "deltaT": 2, "total_step": 8}
    config = peft.AdaLoraConfig(init_r=4, target_r=2, target_modules=["q_proj", "v_proj"], **schedule)
    model = peft.get_peft_model(llama(), config)
    for parameter in model.parameters():
        if parameter.requires_grad:  # the usual initialization is too small to learn in a few steps
            torch.nn.init.normal_(parameter, std=0.3)
    found = fit_language_model(run, model, Allocate(), num_train_epochs=1)
    return found | {"pattern": {name: torch.tensor(kept) * 1.0 for name, kept in config.rank_pattern.items()}}


@situation(kind="options", tolerance=1e-5, moment="in_backward")
def grpo_scales_rewards_over_all_ranks(run):
    shuffled = {"shuffle_dataset": True, "max_steps": 10, "steps_per_generation": 2}
    return grpo(run, scale_rewards="batch", top_entropy_quantile=0.5, **shuffled)


@situation(kind="healing", moment="before_forward")
def accelerate_with_a_teacher_a_registered_ema_and_gathers(run):
    accelerator = accelerator_of(run)
    net = mlp()
    teacher, ema = copy.deepcopy(net).requires_grad_(False), copy.deepcopy(net).requires_grad_(False)
    model, optimizer, loader = accelerator.prepare(
        net, sgd(net.parameters()), DataLoader(range(32), BATCH // run.size)
    )
    teacher = accelerator.prepare_model(teacher, evaluation_mode=True)
    accelerator.register_for_checkpointing(ema)
    for _ in accelerator.epochs(2) if run.ftkit else range(2):
        for item in loader:
            step = accelerator.manager.current_step() if run.ftkit else 0
            run.reached("before_forward", step)
            for batch in ftkit.parts(item):
                with torch.no_grad():
                    ragged = accelerator.pad_across_processes(Y[batch][: 1 + accelerator.process_index])
                    shift = accelerator.gather(ragged).mean() + accelerator.reduce(Y[batch].max(), "max") / 10
                    names = accelerator.gather_for_metrics([str(int(row)) for row in batch])
                target = Y[batch] + teacher(X[batch]) / 2 - shift + sum(map(int, names)) / 1000
                accelerator.backward(mse(model(X[batch]), target))
            optimizer.step()
            optimizer.zero_grad()
            if not run.ftkit or accelerator.manager.current_step() > step:
                for follower in (teacher, ema):
                    for average, weight in zip(follower.parameters(), net.parameters(), strict=True):
                        average.lerp_(weight.detach(), 0.3)
    found = tensors_of(net) | {"teacher": tensors_of(teacher), "ema": tensors_of(ema)}
    accelerator.end_training()
    return found
