"""Use data and loss libraries under torch's DDP, under ftkit unchanged, and as docs/porting.md ports them.

`main` runs in a process of its own, which imports the libraries once and forks all ranks.
"""

from __future__ import annotations

import gc
import io
import json
import logging
import logging.handlers
import tarfile
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import datasets
import open_clip.loss
import torch
import torch.distributed as dist
import webdataset as wds
from datasets.distributed import split_dataset_by_node
from PIL import Image
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss
from timm.data.distributed_sampler import OrderedDistributedSampler, RepeatAugSampler
from timm.data.readers.reader_wds import ReaderWds
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler
from torchdata import nodes
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

import ftkit
from ftkit.data.batches import Batches
from ftkit.errors import ConfigError
from ftkit.portcheck.torch_inside import surround
from ftkit.runtime.checks.library_check import LibraryCheck
from tests.algorithms.hsdp_world import Place, World, manager

ARCHIVES, SAMPLES = 8, 32


def write_archives(folder: Path) -> None:
    Image.new("RGB", (1, 1)).save(image := io.BytesIO(), "png")
    for number in range(ARCHIVES):
        with tarfile.open(folder / f"part-{number}.tar", "w") as archive:
            for sample in range(number, SAMPLES, ARCHIVES):
                for kind, content in {"cls": str(sample).encode(), "png": image.getvalue()}.items():
                    entry = tarfile.TarInfo(f"{sample}.{kind}")
                    entry.size = len(content)
                    archive.addfile(entry, io.BytesIO(content))


LOADERS = ("split", "WebLoader", "by hand", "resampled", "ported")


def readers(folder: Path, place: tuple[int, int] | None) -> dict[str, Any]:
    """Return each library's source of sample numbers. Without a `place`, they ask `torch.distributed`."""
    urls, numbers = [str(folder / f"part-{number}.tar") for number in range(ARCHIVES)], range(SAMPLES)
    rank, world_size = place or (dist.get_rank(), dist.get_world_size())
    told = {"rank": rank, "num_replicas": world_size} if place else {}
    reader = ReaderWds(str(folder), split=f"part-{{0..{ARCHIVES - 1}}}.tar|{SAMPLES}", is_training=True)
    if place:
        archives = wds.WebDataset(urls[rank::world_size], nodesplitter=None, shardshuffle=False)
        reader.dist_rank, reader.dist_num_replicas = rank, world_size
    else:
        archives = wds.WebDataset(urls, nodesplitter=wds.split_by_node, shardshuffle=False)
    stream = datasets.Dataset.from_dict({"n": numbers}).to_iterable_dataset(ARCHIVES)
    stream = split_dataset_by_node(stream.shuffle(seed=0, buffer_size=4), rank, world_size)
    sources = {name: nodes.IterableWrapper([name] * SAMPLES) for name in "ab"}
    mixed = nodes.MultiNodeWeightedSampler(
        sources, {"a": 1.0, "b": 1.0}, **({"rank": rank, "world_size": world_size} if place else {})
    )
    return {
        "WebDataset": DataLoader(archives.shuffle(4).decode().map(lambda s: s["cls"]), None, num_workers=2),
        "IterableDataset": DataLoader(stream, None, num_workers=2, collate_fn=lambda row: row["n"]),
        "MultiNodeWeightedSampler": nodes.Loader(mixed),
        "StatefulDistributedSampler": StatefulDistributedSampler(numbers, **told),
        "DistributedSampler": DistributedSampler(numbers, **told),
        "RepeatAugSampler": RepeatAugSampler(numbers, selected_round=0, **told),
        "ReaderWds": reader,
        "ResampledShards": wds.ResampledShards(urls, 0, deterministic=not place),
    }


def read(sources: dict[str, Any]) -> dict[str, list[Any]]:
    found = {name: [*source] for name, source in sources.items()}
    found["WebDataset"].sort()  # Its shuffle buffer is seeded from the clock.
    found["ReaderWds"] = sorted(label for _, label in found["ReaderWds"])
    return found


def losses(m: ftkit.Manager | None) -> dict[str, Any]:
    """Return each library's loss for two batches of features. Without a manager, it gathers by itself."""
    if m is None:
        place = {"rank": dist.get_rank(), "world_size": dist.get_world_size()}
        clip = open_clip.loss.ClipLoss(gather_with_grad=True, **place)
        siglip = open_clip.loss.SigLipLoss(dist_impl="gather", **place)
        ranking = MultipleNegativesRankingLoss(None, gather_across_devices=True)
    else:

        class GatheredLoss(MultipleNegativesRankingLoss):
            def compute_loss_from_embeddings(self, embeddings: Any, labels: Any) -> torch.Tensor:
                gathered = [ftkit.all_gather(m, column).rows for column in embeddings]
                return super().compute_loss_from_embeddings(gathered, labels)

        clip, siglip, ranking = open_clip.loss.ClipLoss(), open_clip.loss.SigLipLoss(), GatheredLoss(None)

    def gather(rows: torch.Tensor) -> torch.Tensor:
        return rows if m is None else ftkit.all_gather(m, rows).rows

    scale, bias = torch.tensor(2.0), torch.tensor(-1.0)
    return {
        "ClipLoss": lambda a, b: clip(gather(a), gather(b), scale),
        "SigLipLoss": lambda a, b: siglip(gather(a), gather(b), scale, bias),
        "MultipleNegativesRankingLoss": lambda a, b: ranking.compute_loss_from_embeddings([a, b], None),
    }


def train(net: nn.Module, optimizer: Any, number: int, functions: dict[str, Any]) -> dict[str, list[float]]:
    """Return the averaged gradient of each loss."""
    found, rows = {}, torch.randn(6, 4, generator=torch.Generator().manual_seed(number))
    for name, loss in functions.items():
        optimizer.zero_grad()
        loss(*net(rows).chunk(2)).backward()
        found[name] = next(net.parameters()).grad.flatten().tolist()
        optimizer.step()
    return found


def with_ddp(place: Place, settings: dict[str, Any], folder: Path) -> dict[str, Any]:
    net = nn.parallel.DistributedDataParallel(nn.Linear(4, 3))
    gradients = train(net, torch.optim.SGD(net.parameters(), 0.1), place.number, losses(None))
    return {"gradients": gradients, "samples": read(readers(folder, None))}


def with_ftkit(place: Place, settings: dict[str, Any], folder: Path, is_ported: bool) -> dict[str, Any]:
    gc.collect()
    log, model = logging.handlers.BufferingHandler(10), nn.Linear(4, 3)
    logging.getLogger("ftkit.runtime.checks.library_check").handlers[:] = [log]
    with suppress(*[ConfigError] * (not is_ported)), manager(settings) as m:  # The shutdown repeats it.
        m.register_state({"model": model})
        net = ftkit.DistributedDataParallel(m, model)
        optimizer = ftkit.Optimizer(m, torch.optim.SGD(model.parameters(), 0.1))
        m.join()
        ranks = m.settings.group_world_size
        rank = m.participating_rank() * ranks + m.settings.group_rank
        world_size = m.num_participants() * ranks
        sources = readers(folder, (rank, world_size) if is_ported else None)
        harmless = [
            wds.WebDataset(
                ["unread.tar"], resampled=True, nodesplitter=wds.split_by_node, shardshuffle=False
            ),
            datasets.Dataset.from_dict({"n": [0]}).to_iterable_dataset(),
            DistributedSampler(range(SAMPLES), shuffle=False),
            OrderedDistributedSampler(range(SAMPLES)),
        ]
        gradients, refusal = {}, ""
        try:
            gradients = train(net, optimizer, rank, losses(m if is_ported else None))
        except ConfigError as error:
            refusal = str(error)
        del harmless
    named = [record.args[0].split(", ") for record in log.buffer]
    found = {"rank": rank, "named": named, "gradients": gradients, "refusal": refusal}
    return found | {"samples": is_ported and read(sources)}


def judge_loader(place: Place, settings: dict[str, Any], kind: str) -> str:
    """Return whether Lightning's and Fabric's adapters refuse a training loader, warn, or accept it."""
    log = logging.handlers.BufferingHandler(100)
    logging.getLogger("ftkit.runtime.checks.library_check").handlers[:] = [log]
    gc.collect()  # The pipelines of earlier cases must be gone.
    urls = [f"unread-{place.group if kind == 'by hand' else 0}.tar"]
    splitter = None if kind == "ported" else wds.split_by_node
    dataset = wds.WebDataset(urls, resampled=kind == "resampled", nodesplitter=splitter, shardshuffle=False)
    loader = wds.WebLoader(dataset).shuffle(4) if kind == "WebLoader" else DataLoader(dataset.shuffle(4))
    try:
        with manager(settings) as m:
            Batches(m, loader, lambda _: None, name="data")
            m.start_step()
            assert m.should_commit()
            m.finish_step()
    except ConfigError:
        return "refused"
    return "warned" if log.buffer else "accepted"


def main(etcd: str, folder: Path) -> None:
    """Write the results for one and for two ranks per group to `folder`."""
    World.start_method, World.are_daemons = "fork", False  # A daemon cannot have DataLoader workers.
    # The rules see all objects, as they do in `ftkit check-port`.
    surround(LibraryCheck, "harmful", lambda original, check, _: original(check, gc.get_objects()))
    write_archives(folder)
    for ranks in (1, 2):
        with closing(World(folder, etcd, groups=1, ranks=2 * ranks)) as world:
            found = {"ddp": world.run(with_ddp, folder)}
        with closing(World(folder, etcd, groups=2, ranks=ranks)) as world:
            found["unchanged"] = world.run(with_ftkit, folder, False)
            found["refused"] = {kind: world.run(judge_loader, kind) for kind in LOADERS}
            found["ported"] = world.run(with_ftkit, folder, True)
        (folder / f"{ranks}.json").write_text(json.dumps(found))
