"""Trainer, Accelerate, PEFT and TRL, compared with their own use of DDP."""

from pathlib import Path

import accelerate
import datasets
import peft
import tokenizers
import torch
import transformers
from accelerate import FullyShardedDataParallelPlugin
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.utils.data import DataLoader, DistributedSampler, RandomSampler, WeightedRandomSampler
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments
from trl import DPOConfig, DPOTrainer, GRPOConfig, GRPOTrainer, SFTConfig, SFTTrainer

import ftkit
from ftkit.accelerate import Accelerator
from ftkit.transformers import FtkitCallback
from tests.frameworks.layouts_script import use_fsdp2
from tests.parity.adversarial import Adversaries
from tests.parity.catalog import situation
from tests.parity.parts import BATCH, Stream, Tally, X, Y, decay, mlp, mse, seeded, sgd, tensors_of

WORDS = ["<pad>", "<eos>", *"abcdefghij"]


class Regression(nn.Module):
    def __init__(self, net=None):
        super().__init__()
        self.net = net or mlp()

    def forward(self, labels):
        return {"loss": mse(self.net(X[labels]), Y[labels])}


class Counting(Tally):
    def forward(self, labels):
        return {"loss": super().forward(labels)}


class Progress(transformers.TrainerCallback):
    def __init__(self, run):
        self.run = run

    def on_step_begin(self, args, state, control, model, **_):
        self.run.reached("before_forward", state.global_step)
        self.run.watch_backward(model, state.global_step)

    def on_step_end(self, args, state, control, **_):
        self.run.reached("after_step", state.global_step - 1)


def rows(number=32):
    return [{"labels": row} for row in range(number)]


def arguments(run, kind=TrainingArguments, **options):
    quiet = {"report_to": [], "disable_tqdm": True, "logging_strategy": "no", "save_strategy": "no"}
    usual = {"per_device_train_batch_size": BATCH // run.size, "num_train_epochs": 2, "learning_rate": 0.02}
    usual |= {"train_sampling_strategy": "sequential", "use_cpu": True, "bf16": False}
    usual |= {"fsdp": True} if run.is_sharded else {}
    return kind("output", **quiet | usual | options)


def callbacks(run, *more):
    return [*([FtkitCallback()] if run.ftkit else []), Progress(run), *more]


def train(trainer, resume=None):
    if trainer.args.fsdp:
        use_fsdp2(trainer.accelerator, FullyShardedDataParallelPlugin(**trainer.args.fsdp_plugin_args))
        trainer.is_fsdp_enabled = True
    before = {name: p.detach().clone() for name, p in trainer.model.named_parameters()}
    trainer.train(resume_from_checkpoint=resume)
    assert isinstance(trainer.model, FSDPModule) == bool(trainer.args.fsdp)
    after = tensors_of(trainer.model)
    assert any((after[name] - old).abs().max() > 1e-3 for name, old in before.items()), "nothing was learned"
    return after | {"steps": trainer.state.global_step}


def fit(run, model, data, *more, evaluation=None, **options):
    given = arguments(run, **options)
    return train(
        Trainer(model, given, train_dataset=data, eval_dataset=evaluation, callbacks=callbacks(run, *more))
    )


@situation(kind="loaders")
def shuffled_epochs_hold_each_sample_once(run):
    plain = {"optim": "sgd", "lr_scheduler_type": "constant", "max_grad_norm": 0}
    return fit(run, Counting(), rows(), train_sampling_strategy="random", **plain)


@situation(kind="loaders")
def dataloader_drop_last(run):
    return fit(run, Regression(), rows(38), dataloader_drop_last=True)


@situation(kind="loaders", step=6)
def shuffled_stream_over_three_epochs(run):
    stream = datasets.Dataset.from_list(rows()).to_iterable_dataset(4).shuffle(seed=1, buffer_size=8)
    return fit(run, Regression(), stream, max_steps=12)


@situation(kind="loaders")
def trainer_subclass_with_a_weighted_sampler(run):
    class Weighted(Trainer):
        def _get_train_sampler(self, *_):
            return WeightedRandomSampler(torch.arange(1.0, 33), 32, generator=seeded())

    return train(Weighted(Regression(), arguments(run), train_dataset=rows(), callbacks=callbacks(run)))


@situation(kind="options", extended=True)
def split_batches(run):
    return fit(
        run, Regression(), rows(), per_device_train_batch_size=8, accelerator_config={"split_batches": True}
    )


@situation(kind="options", step=4)
def accumulation_with_a_remainder(run):
    return fit(run, Regression(), rows(40), gradient_accumulation_steps=2, num_train_epochs=3, warmup_steps=2)


@situation(kind="healing")
def schedule_free_optimizer(run):
    return fit(
        run,
        Regression(),
        rows(),
        optim="schedule_free_radam",
        lr_scheduler_type="constant",
        num_train_epochs=4,
    )


@situation(kind="healing", extended=True)
def adafactor_with_early_stopping_and_the_best_model(run):
    best = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True}
    stop = transformers.EarlyStoppingCallback(2, early_stopping_threshold=10)
    return fit(
        run, Regression(), rows(), stop, evaluation=rows(16), optim="adafactor", num_train_epochs=6, **best
    )


@situation(kind="healing", step=6, moment="before_forward")
def restart_from_a_checkpoint_of_the_current_step(run):
    given = arguments(run, save_strategy="steps", save_steps=3, num_train_epochs=3)
    trainer = Trainer(Regression(), given, train_dataset=rows(), callbacks=callbacks(run))
    return train(trainer, resume=run.ftkit or None)


@situation(kind="size", starts_late=True)
def epochs_and_warm_up_sized_by_the_expected_replicas(run):
    return fit(run, Regression(), rows(), lr_scheduler_type="cosine", warmup_steps=0.25)


# The language models compute their losses in float32, so their situations use SGD and a wider tolerance.


def llama(kind=LlamaForCausalLM):
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    special = {"pad_token_id": 0, "eos_token_id": 1, "bos_token_id": None}
    return kind(LlamaConfig(vocab_size=len(WORDS), initializer_range=0.3, **sizes, **special))


def tokenizer():
    words = tokenizers.Tokenizer(
        tokenizers.models.WordLevel({word: i for i, word in enumerate(WORDS)}, "<pad>")
    )
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", eos_token="<eos>")


def sentence(seed):
    return " ".join(WORDS[i] for i in torch.randint(2, len(WORDS), (2 + seed % 5,), generator=seeded(seed)))


def fit_language_model(run, model, *more, **options):
    words = tokenizer()
    data = [{"input_ids": words(sentence(i))["input_ids"]} for i in range(64)]
    collate = transformers.DataCollatorForLanguageModeling(words, mlm=False)
    given = arguments(run, optim="sgd", learning_rate=0.5, **options)
    return train(Trainer(model, given, collate, data, callbacks=callbacks(run, *more)))


@situation(kind="options", tolerance=1e-5)
def tokens_averaged_across_devices_with_checkpointing(run):
    return fit_language_model(run, llama(), gradient_accumulation_steps=2, gradient_checkpointing=True)


@situation(kind="healing", tolerance=1e-5, extended=True)
def lora_with_dora_and_a_trained_head(run):
    config = peft.LoraConfig(
        r=2, target_modules=["q_proj", "v_proj"], use_dora=True, modules_to_save=["lm_head"]
    )
    return fit_language_model(run, peft.get_peft_model(llama(), config), num_train_epochs=1)


@situation(kind="healing", tolerance=1e-5, extended=True)
def prompt_tuning(run):
    config = peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2)
    return fit_language_model(run, peft.get_peft_model(llama(), config), num_train_epochs=1)


def trl_fit(run, trainer, config, data, *, model=None, more=None, **options):
    given = arguments(
        run, config, **{"optim": "sgd", "learning_rate": 0.5, "gradient_checkpointing": False} | options
    )
    data = datasets.Dataset.from_list(data)
    parts = {
        "args": given,
        "train_dataset": data,
        "processing_class": tokenizer(),
        "callbacks": callbacks(run),
    }
    made = trainer(model or llama(), **parts, **(more or {}))
    reference = getattr(made, "ref_model", None)
    return train(made) | {"reference": tensors_of(reference) if reference else {}}


def preferences():
    return [
        {"prompt": sentence(i), "chosen": " " + sentence(i + 50), "rejected": " " + sentence(i + 99)}
        for i in range(32)
    ]


@situation(kind="healing", tolerance=1e-5)
def sft_on_completions_with_lora(run):
    data = [{"prompt": sentence(i), "completion": " " + sentence(i + 50)} for i in range(32)]
    return trl_fit(run, SFTTrainer, SFTConfig, data, more={"peft_config": peft.LoraConfig(r=2)})


@situation(kind="healing", tolerance=1e-5)
def dpo_with_a_reference_that_follows_the_policy(run):
    following = {"sync_ref_model": True, "ref_model_sync_steps": 2, "ref_model_mixup_alpha": 0.5}
    return trl_fit(run, DPOTrainer, DPOConfig, preferences(), more={"ref_model": llama()}, **following)


class Reproducible(LlamaForCausalLM):
    """Sample by a seed that follows from the prompts, so that a restart does not change the completions."""

    def generate(self, input_ids, **options):
        torch.manual_seed(int(input_ids.sum()))
        return super().generate(input_ids=input_ids, **options)


def reward(completions, **_):
    return [
        float(text.count("a") + text.count("b") - text.count("c") + len(text) / 7) for text in completions
    ]


def grpo(run, **options):
    if run.size > 2:  # With float64 as the default, TRL's ranks may gather a metric in different types.
        torch.set_default_dtype(torch.float32)
    usual = {"num_generations": 4, "max_completion_length": 4, "shuffle_dataset": False, "max_steps": 8}
    data, more = [{"prompt": sentence(i)} for i in range(16)], {"reward_funcs": reward}
    return trl_fit(
        run, GRPOTrainer, GRPOConfig, data, model=llama(Reproducible), more=more, **usual | options
    )


@situation(kind="healing", tolerance=1e-5, extended=True)
def grpo_with_one_step_for_each_generation(run):
    return grpo(run)


@situation(kind="healing", tolerance=1e-5, moment="before_forward", extended=True)
def grpo_that_reuses_its_completions(run):
    return grpo(run, num_iterations=2)


def accelerator_of(run, **options):
    plugin = FullyShardedDataParallelPlugin(fsdp_version=2) if run.is_sharded else None
    made = (Accelerator if run.ftkit else accelerate.Accelerator)(cpu=True, fsdp_plugin=plugin, **options)
    if plugin:
        use_fsdp2(made, plugin)
    return made


def accelerate_fit(run, loader, *, net=None, clip=None, handlers=(), **options):
    accelerator, net = accelerator_of(run, kwargs_handlers=[*handlers], **options), net or mlp()
    optimizer = sgd(net.parameters())
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
    model, optimizer, loader, schedule = accelerator.prepare(net, optimizer, loader, schedule)
    for _ in accelerator.epochs(3) if run.ftkit else range(3):
        for batch in loader:
            step = accelerator.manager.current_step() if run.ftkit else 0
            run.reached("before_forward", step)
            run.watch_backward(net, step)
            with accelerator.accumulate(model):
                for part in ftkit.parts(batch):
                    accelerator.backward(mse(model(X[part]), Y[part]))
                if clip and accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), clip)
                optimizer.step()
                schedule.step()
                optimizer.zero_grad()
            run.reached("after_step", step)
    found = tensors_of(net) | {"learning_rate": schedule.get_last_lr()}
    accelerator.end_training()
    return found


@situation(kind="options")
def accelerate_accumulates_clips_and_steps_the_schedule(run):
    return accelerate_fit(
        run, DataLoader(range(40), BATCH // run.size), clip=0.1, gradient_accumulation_steps=2
    )


@situation(kind="loaders")
def accelerate_with_a_seeded_random_sampler(run):
    return accelerate_fit(
        run, DataLoader(range(32), BATCH // run.size, sampler=RandomSampler(range(32), generator=seeded()))
    )


@situation(kind="ports", victim=0)
def accelerate_shuffles_with_the_seed_of_rank_zero(run):
    """The weights are equal, as those of a pretrained model are, so they give no reason to copy a state."""
    net = mlp()
    torch.manual_seed(7 + run.index)
    return accelerate_fit(run, DataLoader(range(32), BATCH // run.size, shuffle=True), net=net)


class Shuffled(Stream):
    def __iter__(self):
        return iter(torch.randperm(len(self.samples)).tolist())


@situation(kind="loaders", victim=0, extended=True)
def accelerate_dispatches_the_stream_of_rank_zero(run):
    net = mlp()
    torch.manual_seed(7 + run.index)
    return accelerate_fit(run, DataLoader(Shuffled(range(32)), BATCH // run.size), net=net)


@situation(kind="loaders", victim=0, extended=True)
def accelerate_without_a_seed_trains_on_each_sample_once(run):
    torch.seed()
    accelerator, net = accelerator_of(run), Tally()
    loader = DataLoader(range(32), BATCH // run.size, shuffle=True)
    model, optimizer, loader = accelerator.prepare(net, torch.optim.SGD(net.parameters(), 1.0), loader)
    for epoch in accelerator.epochs(4) if run.ftkit else range(4):
        for batch in loader:
            step = accelerator.manager.current_step() if run.ftkit else 0
            run.reached("before_forward", step)
            run.watch_backward(net, step)
            for part in ftkit.parts(batch):
                accelerator.backward(model(part, epoch))
            optimizer.step()
            optimizer.zero_grad()
            run.reached("after_step", step)
    return tensors_of(net)


@situation(kind="loaders")
def accelerate_dispatches_a_stream(run):
    return accelerate_fit(run, DataLoader(Stream(range(32)), BATCH // run.size))


@situation(kind="forward", victim=1)
def accelerate_with_batch_norm_and_ddp_options(run):
    handler = accelerate.DistributedDataParallelKwargs(broadcast_buffers=True, find_unused_parameters=True)
    return accelerate_fit(
        run, DataLoader(range(32), BATCH // run.size), net=mlp(nn.BatchNorm1d(6)), handlers=[handler]
    )


@situation(kind="loaders")
def last_batch_is_filled_from_the_start(run):
    return fit(run, Regression(), rows(27), num_train_epochs=2.5)


@situation(kind="loaders", tolerance=1e-5)
def batches_grouped_by_length(run):
    return fit_language_model(run, llama(), train_sampling_strategy="group_by_length")


@situation(kind="healing", tolerance=1e-5, extended=True)
def adalora_prunes_ranks_by_importance(run):
    class Allocate(transformers.TrainerCallback):
        def on_optimizer_step(self, args, state, control, model, **_):
            model.base_model.update_and_allocate(state.global_step)

    budget = {"init_r": 4, "target_r": 2, "tinit": 1, "tfinal": 1, "total_step": 8, "task_type": "CAUSAL_LM"}
    model = peft.get_peft_model(llama(), peft.AdaLoraConfig(target_modules=["q_proj", "v_proj"], **budget))
    return fit_language_model(run, model, Allocate(), num_train_epochs=1)


@situation(kind="loaders", tolerance=1e-5, extended=True)
def sft_with_wrapped_packing(run):
    data = [{"text": sentence(i)} for i in range(64)]
    return trl_fit(run, SFTTrainer, SFTConfig, data, packing=True, packing_strategy="wrapped", max_length=8)


@situation(kind="healing", tolerance=1e-5, oracle_size=1, extended=True)
def dpo_with_lora_and_precomputed_reference(run):
    """Under DDP, rank 1 does not find the cache file that TRL writes for a dataset in memory."""
    more = {"peft_config": peft.LoraConfig(r=2)}
    return trl_fit(run, DPOTrainer, DPOConfig, preferences(), more=more, precompute_ref_log_probs=True)


@situation(kind="ports", tolerance=1e-5)
def grpo_with_accumulation_and_rewards_scaled_over_the_batch(run):
    return grpo(run, num_generations=8, gradient_accumulation_steps=2, scale_rewards="batch")


@situation(kind="ports", refused="ValueError: .*num_generations")
def grpo_with_groups_that_span_replicas(run):
    """`GRPOConfig` checks the group size against a single process before the script calls ftkit."""
    return grpo(run, num_generations=16, gradient_accumulation_steps=2, scale_rewards="batch")


@situation(kind="options")
def accelerate_splits_batches_and_keeps_the_schedule_per_step(run):
    config = accelerate.DataLoaderConfiguration(split_batches=True)
    return accelerate_fit(run, DataLoader(range(36), 8), dataloader_config=config)


@situation(kind="loaders", step=2)
def unprepared_loader_with_a_distributed_sampler(run):
    class Sharded(Trainer):
        def get_train_dataloader(self):
            sampler = DistributedSampler(self.train_dataset, run.size, run.index, shuffle=False)
            return DataLoader(
                self.train_dataset, BATCH // run.size, sampler=sampler, collate_fn=self.data_collator
            )

    return train(Sharded(Regression(), arguments(run), train_dataset=rows(), callbacks=callbacks(run)))


@situation(kind="loaders", step=6, extended=True)
def stream_without_dispatch(run):
    stream = datasets.Dataset.from_list(rows()).to_iterable_dataset(4)
    return fit(run, Regression(), stream, max_steps=12, accelerator_config={"dispatch_batches": False})


@situation(kind="options", tolerance=1e-5, moment="before_forward")
def grpo_generation_batch_size_counts_all_replicas(run):
    return grpo(run, generation_batch_size=16)


@situation(kind="options", refused="ConfigError: .*generation_batch_size", oracle_size=1)
def grpo_generation_batch_that_replicas_cannot_divide(run):
    return grpo(run, generation_batch_size=24, num_generations=8)


@situation(kind="healing", tolerance=1e-5, victim=0, extended=True)
def grpo_with_a_reward_model(run):
    judge = llama(transformers.LlamaForSequenceClassification)
    judge.score, judge.config._name_or_path = nn.Linear(8, 1, bias=False), "judge"
    more = {"reward_funcs": [reward, judge], "reward_processing_classes": [None, tokenizer()]}
    options = {"num_generations": 4, "max_completion_length": 4, "shuffle_dataset": False, "max_steps": 8}
    data = [{"prompt": sentence(i) + " "} for i in range(16)]
    return trl_fit(run, GRPOTrainer, GRPOConfig, data, model=llama(Reproducible), more=more, **options)


@situation(kind="healing", step=3, moment="after_step", victim=0)
def distillation_from_a_moving_teacher_with_a_kill_at_an_epochs_end(run):
    class Distilling(Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            x = X[inputs["labels"]]
            with torch.no_grad():
                for average, weight in zip(self.teacher.parameters(), self.model.parameters(), strict=True):
                    average.lerp_(weight, 0.2)
            return model(**inputs)["loss"] * (1 + self.teacher(x).square().mean())

    given = arguments(run, num_train_epochs=3, save_strategy="epoch", train_sampling_strategy="random")
    trainer = Distilling(Regression(), given, train_dataset=rows(), callbacks=callbacks(run))
    trainer.teacher = mlp().requires_grad_(False)
    return train(trainer, resume=run.ftkit or None) | {"teacher": tensors_of(trainer.teacher)}


@situation(kind="size", moment="in_backward", victim=0, rejoins=False)
def survivor_keeps_the_schedule_of_the_expected_replicas(run):
    """All samples are equal, so that the gradient does not depend on the number of replicas."""
    return fit(run, Regression(), rows(1) * 32, lr_scheduler_type="cosine", warmup_steps=0.25)


@situation(kind="optimizers", moment="between_optimizers", victim=1)
def accelerate_gan_loses_a_replica_between_its_updates(run):
    accelerator, both = accelerator_of(run), Adversaries()
    optimizers, schedules = both.optimizers_and_schedules()
    loader = DataLoader(range(32), BATCH // run.size, shuffle=True, generator=seeded())
    both.generator, both.critic, loader, *rest = accelerator.prepare(
        both.generator, both.critic, loader, *optimizers, *schedules
    )
    for _ in accelerator.epochs(3) if run.ftkit else range(3):
        for batch in loader:
            both.train_on(run, batch, accelerator.backward, rest[:2], rest[2:], schedule_steps=run.size)
    return {name.replace("module.", ""): tensor for name, tensor in tensors_of(both).items()}


@situation(kind="healing", step=6, moment="before_forward", victim=0)
def accelerate_stops_on_a_trigger_after_a_damaged_checkpoint(run):
    accelerator, net = accelerator_of(run), mlp()
    model, optimizer, loader = accelerator.prepare(
        net, sgd(net.parameters()), DataLoader(range(32), BATCH // run.size)
    )
    if Path("saved/optimizer.bin").exists():
        Path("saved/optimizer.bin").write_bytes(b"PK half a file")
        accelerator.load_state("saved")
    stops = False
    for epoch in accelerator.epochs(5) if run.ftkit else range(5):
        for batch in loader:
            run.reached("before_forward", accelerator.manager.current_step() if run.ftkit else 0)
            has_row = False
            for part in ftkit.parts(batch):
                accelerator.backward(mse(model(X[part]), Y[part]))
                has_row |= 13 in part  # only one rank gets this row
            optimizer.step()
            optimizer.zero_grad()
            if epoch == 2 and has_row:
                accelerator.set_trigger()
            if stops := accelerator.check_trigger():
                break
        if stops:
            break
        accelerator.save_state("saved")
        accelerator.wait_for_everyone()
        assert Path("saved/optimizer.bin").exists()
    return tensors_of(net) | {"epoch": epoch}


def decay_for_a_pretrained_model(run):
    """Create a folder on one rank, and plan the epochs with the model in eval mode; see test_absent.py."""
    accelerator, net = accelerator_of(run), mlp().eval()
    with accelerator.main_process_first():
        assert Path("cache").exists() != accelerator.is_main_process
        Path("cache").touch()
    optimizer, loader = sgd(net.parameters()), DataLoader(range(32), BATCH // run.size)
    model, optimizer, loader, schedule = accelerator.prepare(net, optimizer, loader, decay(optimizer, 24))
    for _ in (accelerator.epochs if run.ftkit else range)(12 // len(loader)):
        model.train()
        for batch in loader:
            run.reached("before_forward", accelerator.manager.current_step() if run.ftkit else 0)
            accelerator.backward(mse(model(X[batch]), Y[batch]))
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
    return {}


@situation(kind="ports", extended=True)
def total_flos_counts_the_work_of_all_ranks(run):
    class Counted(Regression):
        main_input_name = "labels"

        def num_parameters(self, exclude_embeddings):
            return 10

    trainer = Trainer(Counted(), arguments(run), train_dataset=rows(), callbacks=callbacks(run))
    return train(trainer) | {"flos": trainer.state.total_flos}


@situation(kind="healing", extended=True)
def a_tensor_of_the_model_and_a_list_of_a_callback_in_attributes(run):
    class Shifted(Regression):
        def forward(self, labels):
            return {"loss": mse(self.net(X[labels]), Y[labels] + self.shift)}

    class Shifting(transformers.TrainerCallback):
        def __init__(self):
            self.norms = []

        def on_step_end(self, args, state, control, model, **_):
            self.norms.append(Y[state.global_step].norm().item())
            model.shift = 0.5 * model.shift + sum(self.norms) / 100

    model = Shifted()
    model.shift = torch.zeros(())
    return fit(run, model, rows(), Shifting())
