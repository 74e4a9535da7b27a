"""The functions that ranks run in the tests of replica groups with different numbers of ranks."""

from __future__ import annotations

import copy
import hashlib
import json
import os
import signal
from pathlib import Path
from typing import Any

import torch
from torch import nn

import ftkit
from tests.algorithms.heal_cases import live_state
from tests.algorithms.hsdp_cases import BUCKET, Net, batch, distance, loss, shard_by_fsdp, whole
from tests.algorithms.hsdp_world import Place, manager
from tests.conftest import wait_until


def whole_state(model: nn.Module, optimizer: torch.optim.Optimizer) -> str:
    """Return a hash of all weights and moments. All ranks of a group must call this together."""
    sha = hashlib.sha256()
    for parameter in model.parameters():
        for tensor in (parameter, *optimizer.state[parameter].values()):
            sha.update(whole(tensor.detach()).numpy().tobytes())
    return sha.hexdigest()


def lose_a_small_group(
    place: Place, settings: dict[str, Any], folder: Path
) -> tuple[float, list[bool], list[tuple[int, str]]]:
    """Kill the last group in a backward pass, after all other groups have computed their gradients.

    Return the error of the averages against one process, the outcomes of the steps, and the states.
    """
    model = Net()
    alone = copy.deepcopy(model)
    shard_by_fsdp(model, place)
    committed: list[bool] = []
    states: list[tuple[int, str]] = []
    apart, company, after = 0.0, 0, 0
    with manager(
        settings | {"min_replicas": 2, "digest_every": 2},
        state_dict=lambda: save(),
        load_state_dict=lambda state: load(state),
    ) as m:
        ftkit.replicate(m, model, bucket_bytes=BUCKET)
        inner = torch.optim.AdamW(model.parameters(), lr=0.01)
        steps = ftkit.Optimizer(m, inner)
        save, load = live_state(model, steps)
        loader = ftkit.DataLoader(m, range(1000), 2, group_rank=place.rank, group_world_size=place.ranks)

        def look(_: torch.Tensor) -> None:
            """Run when the last gradient of a backward pass has been computed."""
            (folder / f"{m.current_step()}.{place.number}").touch()
            if dies and place.group == place.groups - 1:
                for number in range(place.number):
                    wait_until((folder / f"{m.current_step()}.{number}").exists)
                os.kill(os.getpid(), signal.SIGKILL)

        model.first.weight.register_post_accumulate_grad_hook(look)
        while after < 3:
            steps.zero_grad()
            together = m.num_participants() == place.groups
            dies = together and company == 4  # all groups have the same count, whichever started first
            next(loader)
            company += together
            if together:
                for ours, theirs in zip(model.parameters(), alone.parameters(), strict=True):
                    theirs.data.copy_(whole(ours.detach()))
            loss(model, batch(place.number, m.current_step())).backward()
            if together and not dies:
                alone.zero_grad()
                samples = [batch(number, m.current_step()) for number in range(5)]
                for group in (samples[:2], samples[2:4], samples[4:]):
                    (loss(alone, torch.cat(group)) / 3).backward()
                apart = max(apart, distance(model, alone))
            ftkit.clip_grad_norm_(m, model.parameters(), 0.5)
            steps.step()
            committed.append(steps.committed)
            if steps.committed:
                (folder / f"samples.{m.current_step()}.{place.number}").write_text(json.dumps(loader.indices))
            after += dies or after > 0
            states.append((m.current_step(), whole_state(model, inner)))
            if place.rank == 0:
                (folder / f"state.{place.group}.{m.current_step()}").write_text(states[-1][1])
    return apart, committed, states


def come_back_smaller(place: Place, settings: dict[str, Any], folder: Path) -> tuple[str, int]:
    """Kill group 1, which has two ranks, and replace it by a single rank without initial weights.

    Return the state after some joint steps, and the step number.
    """
    if place.group == 2:
        settings = settings | {"replica_id": "trainer-1"}
    with torch.device("meta" if place.group == 2 else "cpu"):
        model = Net()
    shard_by_fsdp(model, place)
    if place.group == 2:
        model.to_empty(device="cpu")
        wait_until((folder / "alone").exists)
    with manager(
        settings | {"min_replicas": 1, "digest_every": 2},
        state_dict=lambda: save(),
        load_state_dict=lambda state: load(state),
    ) as m:
        ftkit.replicate(m, model, bucket_bytes=BUCKET)
        inner = torch.optim.AdamW(model.parameters(), lr=0.01)
        steps = ftkit.Optimizer(m, inner)
        save, load = live_state(model, steps)
        had_company = left_alone = False
        together = 0
        while together < 5:
            steps.zero_grad()
            others = m.num_participants() - 1
            # Either group may start alone, so only joint commits prove that group 0 has seen group 1.
            if place.group == 1 and together == 3:
                # otherwise one rank would notice the other's death and report it
                (folder / f"dies.{place.rank}").touch()
                wait_until((folder / f"dies.{1 - place.rank}").exists)
                os.kill(os.getpid(), signal.SIGKILL)
            had_company = had_company or others > 0
            left_alone = left_alone or (had_company and not others)
            loss(model, batch(place.number, m.current_step())).backward()
            steps.step()
            if left_alone and place.group == 0:
                (folder / "alone").touch()
            together += steps.committed and others > 0 and (left_alone or place.group > 0)
        return whole_state(model, inner), m.current_step()
