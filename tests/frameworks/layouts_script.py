"""One small training in each framework, for replicas with several ranks; test_layouts runs it.

Every variant accumulates, clips, evaluates, and writes the framework's own checkpoint after the first epoch.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
from pathlib import Path

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import DataLoader, DistributedSampler

EPOCHS, STEP_SIZE, ACCUMULATE, MAX_NORM = 2, 16, 2, 0.3
ROWS = torch.randn(64, 5, generator=torch.Generator().manual_seed(0))
DATA = [{"x": row[:4], "labels": row[4:]} for row in ROWS]


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 1))
        self.die_at = -1

    def forward(self, x, labels):
        self.die_at -= self.training
        if self.die_at == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        return {"loss": (self.net(x) - labels).square().mean()}


def optimizer_of(model):
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def plain(model):
    """Train in one process without any framework, and return the loss over all samples."""
    optimizer = optimizer_of(model)
    for rows in [*ROWS.split(STEP_SIZE)] * EPOCHS:
        optimizer.zero_grad()
        model(rows[:, :4], rows[:, 4:])["loss"].backward()
        nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)
        optimizer.step()
    return model(ROWS[:, :4], ROWS[:, 4:])["loss"].item()


def use_fsdp2(accelerator, plugin):
    """Do what Accelerate does on GPUs. On CPUs it ignores the plugin."""
    from accelerate import DistributedType, PartialState

    PartialState().distributed_type = accelerator.state.distributed_type = DistributedType.FSDP
    accelerator.state.fsdp_plugin = plugin


def with_accelerate(model, args):
    from accelerate import FullyShardedDataParallelPlugin, ParallelismConfig

    from ftkit.accelerate import Accelerator

    plugin = (
        FullyShardedDataParallelPlugin(fsdp_version=2, state_dict_type=args.format) if args.format else None
    )
    config = plugin and ParallelismConfig(dp_replicate_size=2, dp_shard_size=2)
    if plugin:
        Accelerator.multi_device = True  # otherwise Accelerate refuses a parallelism_config on CPUs
    accelerator = Accelerator(
        cpu=bool(plugin),
        gradient_accumulation_steps=ACCUMULATE,
        fsdp_plugin=plugin,
        parallelism_config=config,
    )
    if plugin:
        use_fsdp2(accelerator, plugin)
    model, optimizer, loader = accelerator.prepare(model, optimizer_of(model), DataLoader(DATA, 2))
    if args.resume:
        accelerator.load_state(args.folder / "saved")
    for epoch in accelerator.epochs(EPOCHS):
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch)["loss"])
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), MAX_NORM)
                optimizer.step()
                optimizer.zero_grad()
        if epoch == 0:
            accelerator.save_state(args.folder / "saved")
    assert accelerator.gather_for_metrics([accelerator.process_index]) == [0, 1, 2, 3]
    model.eval()
    return torch.cat([accelerator.gather_for_metrics(model(**b)["loss"][None]) for b in loader]).mean().item()


def with_transformers(model, args):
    from accelerate import FullyShardedDataParallelPlugin
    from transformers import Trainer, TrainingArguments

    from ftkit.transformers import FtkitCallback

    arguments = TrainingArguments(
        str(args.folder),
        per_device_train_batch_size=2,
        gradient_accumulation_steps=ACCUMULATE,
        num_train_epochs=EPOCHS,
        max_grad_norm=MAX_NORM,
        lr_scheduler_type="constant",
        train_sampling_strategy="sequential",
        eval_strategy="epoch",
        save_strategy="epoch",
        load_best_model_at_end=True,
        logging_steps=1,
        report_to="none",
        use_cpu=True,
        **({"fsdp": True, "fsdp_config": {"state_dict_type": args.format}} if args.format else {}),
    )
    trainer = Trainer(
        model,
        arguments,
        train_dataset=DATA,
        eval_dataset=DATA,
        optimizer_cls_and_kwargs=(torch.optim.SGD, {"lr": 0.1, "momentum": 0.9}),
        callbacks=[FtkitCallback()],
    )
    if args.format:
        use_fsdp2(trainer.accelerator, FullyShardedDataParallelPlugin(**arguments.fsdp_plugin_args))
        trainer.is_fsdp_enabled = True
    trainer.train(args.resume and str(args.folder / "checkpoint-4"))
    trainer.save_model(str(args.folder / "final"))
    return trainer.evaluate()["eval_loss"]


def parallelize(model, mesh):
    if mesh["tensor_parallel"].size() > 1:
        parallelize_module(
            model.net, mesh["tensor_parallel"], {"0": ColwiseParallel(), "2": RowwiseParallel()}
        )
    else:
        fully_shard(model.net, mesh=mesh["data_parallel"])
    return model


def strategy_of(module, args, *arguments):
    if not args.format:
        return module.FtkitStrategy()
    sizes = {"data_parallel_size": 4 // args.tensor_parallel, "tensor_parallel_size": args.tensor_parallel}
    distributed = args.format == "SHARDED_STATE_DICT"
    return module.ModelParallelStrategy(*arguments, **sizes, save_distributed_checkpoint=distributed)


def loader_of(strategy, args):
    sampler = DistributedSampler(DATA, shuffle=False, **strategy.distributed_sampler_kwargs)
    return DataLoader(DATA, 2 * args.tensor_parallel, sampler=sampler)


def with_lightning(model, args):
    import lightning

    import ftkit.lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def configure_model(self):
            if args.format and self.trainer.state.fn == "fit":
                parallelize(model, self.device_mesh)

        def training_step(self, batch):
            self.ranks = self.all_gather(torch.tensor(self.global_rank)).tolist()
            return model(**batch)["loss"]

        def validation_step(self, batch):
            self.log("loss", model(**batch)["loss"], sync_dist=True)

        def train_dataloader(self):
            return loader_of(self.trainer.strategy, args)

        def configure_optimizers(self):
            return optimizer_of(self)

    saver = lightning.pytorch.callbacks.ModelCheckpoint(filename="{epoch}", save_top_k=-1)
    trainer = lightning.Trainer(
        strategy=strategy_of(ftkit.lightning, args),
        devices=2,
        num_nodes=2,
        max_epochs=EPOCHS,
        accumulate_grad_batches=ACCUMULATE,
        gradient_clip_val=MAX_NORM,
        default_root_dir=args.folder,
        callbacks=[saver],
        enable_progress_bar=False,
    )
    saved = next(args.folder.rglob("epoch=0.ckpt")) if args.resume else None
    trainer.fit(Module(), val_dataloaders=DataLoader(DATA, 8), ckpt_path=saved)
    assert trainer.lightning_module.ranks == [0, 1, 2, 3]
    assert Path(saver.best_model_path).exists()
    return trainer.callback_metrics["loss"].item()


def with_fabric(model, args):
    import lightning

    import ftkit.lightning.fabric

    fabric = lightning.Fabric(strategy=strategy_of(ftkit.lightning.fabric, args, parallelize), devices=2)
    fabric.launch()
    model = fabric.setup(model)
    optimizer = fabric.setup_optimizers(optimizer_of(model))
    loader = fabric.setup_dataloaders(loader_of(fabric.strategy, args), use_distributed_sampler=False)
    if args.resume:
        fabric.load(args.folder / "saved", {"model": model, "optimizer": optimizer})
    for epoch in fabric.strategy.epochs(EPOCHS):
        for index, batch in enumerate(loader):
            with fabric.no_backward_sync(model, enabled=index % ACCUMULATE == 0):
                fabric.backward(model(**batch)["loss"] / ACCUMULATE)
            if index % ACCUMULATE:
                fabric.clip_gradients(model, optimizer, max_norm=MAX_NORM)
                optimizer.step()
                optimizer.zero_grad()
        if epoch == 0:
            fabric.save(args.folder / "saved", {"model": model, "optimizer": optimizer})
    assert fabric.all_reduce(torch.tensor(fabric.global_rank), reduce_op="sum") == 6
    model.eval()
    return torch.stack([model(**batch)["loss"] for batch in loader]).mean().item()


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("framework")
    parser.add_argument("format", help='the format of a sharded checkpoint, or "" for an unsharded model')
    parser.add_argument("tensor_parallel", type=int)
    parser.add_argument("--until")
    parser.add_argument("--folder", type=Path)
    parser.add_argument("--die-at", type=int, default=-1)
    parser.add_argument("--resume", action="store_true")
    args = parser.parse_args()
    os.environ |= {"LOCAL_RANK": os.environ["RANK"], "LOCAL_WORLD_SIZE": "2"}
    sys.stdout = sys.stderr  # the test parses stdout
    model = Model()
    model.die_at = args.die_at if os.environ["RANK"] == "1" else -1
    loss = globals()[f"with_{args.framework}"](model, args)
    weights = [*model.state_dict().values()]
    assert all(isinstance(part, DTensor) == bool(args.format) for part in weights)
    weights = torch.cat([(part.full_tensor() if args.format else part).flatten() for part in weights])
    print(
        json.dumps({"done": True, "loss": loss, "weights": weights.tolist()}), file=sys.__stdout__, flush=True
    )


if __name__ == "__main__":
    main()
