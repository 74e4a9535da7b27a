"""Measure what the trainers of a large job do together: the rendezvous, the vote and the first transfer.

python scripts/scale_ranks.py
python scripts/scale_ranks.py --ranks 128 --replicas 16 --json

Threads on this host stand in for the trainers, and use the real store, votes, healer and transport. The
script starts under a soft limit of 1,024 open files. The ranks exchange values of the same size as gloo's,
but do not connect every pair as gloo then would. In the transfer, all replicas start with different weights.
`scale.py` measures the keepers and etcd.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import resource
import struct
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial

from ftkit.config import Settings
from ftkit.core.heal_plan import plan
from ftkit.core.model import FRESH, Quorum, QuorumMember, Record
from ftkit.core.rank import Rank
from ftkit.groups import ballots
from ftkit.groups.ballots import BallotBox
from ftkit.groups.link import StoreLink
from ftkit.groups.store import RendezvousStore
from transport import net

SOFT_LIMIT = 1024
PER_PROCESS = 64
TIMEOUT_S = 300.0
VOTES = 10


def run_rank(store: str, size: int, rank: int) -> list[float]:
    """Meet the other ranks and vote. Return the times at which this rank began, had met, and had voted."""
    began = time.monotonic()
    with closing(StoreLink(store)) as link, closing(BallotBox(timeout_s=TIMEOUT_S)) as votes:
        link.join("data", rank, size, began + TIMEOUT_S)
        votes.configure(store, "votes", rank, size, timeout_s=TIMEOUT_S)
        link.wait_all(began + TIMEOUT_S)
        link.set(str(rank), os.urandom(16) + struct.pack(f"{size}q", *range(size)))
        # The store sends every value to every rank. To spare this host, one rank per process unpacks them.
        if rank % PER_PROCESS:
            link._read_log = lambda compressed: None  # type: ignore[method-assign]
        votes.highest([0])
        for peer in range(1 if rank % PER_PROCESS else size):
            link.get(str(peer))
        link.finish()
        votes.highest([rank] * 3 * size)  # The greeting has three numbers per member.
        met = time.monotonic()
        for _ in range(VOTES):
            assert votes.highest([rank] * 16) == [size - 1] * 16, "all ranks get the same result"
    return [began, met, time.monotonic()]


def run_ranks(store: str, size: int, ranks: range) -> list[list[float]]:
    """Run some ranks on threads of this process."""
    # A thousand threads that wake up many times a second would fill the cores.
    net._SLICE_S = ballots._BEAT_S = 1.0
    with ThreadPoolExecutor(len(ranks)) as pool:
        return list(pool.map(partial(run_rank, store, size), ranks))


def rendezvous(size: int) -> dict[str, float]:
    """Host the store in this process, and measure how `size` ranks meet and vote."""
    shares = [range(size)[first : first + PER_PROCESS] for first in range(0, size, PER_PROCESS)]
    cpu_s = time.process_time()
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(len(shares), context) as pool, RendezvousStore() as store:
        times = [one for share in pool.map(partial(run_ranks, store.address, size), shares) for one in share]
    began, met, voted = map(max, zip(*times, strict=True))
    return {
        "ranks": len(times),
        "rendezvous_s": met - began,
        "store_cpu_s": time.process_time() - cpu_s,
        "vote_ms": 1000 * (voted - met) / VOTES,
    }


def first_transfer(num: int, nbytes: int) -> dict[str, float]:
    """Let `num` replicas with different weights heal from the first, and count what each one sends."""
    import torch  # The processes of the rendezvous do without torch.

    from ftkit.groups.gloo import ProcessGroupGloo
    from ftkit.runtime.quorum.connections import Connections
    from ftkit.runtime.quorum.healing import Healer
    from ftkit.runtime.state.registry import StateRegistry
    from transport import HTTPTransport, Progress

    weights = {f"trainer-{i:05d}": torch.randn(nbytes // 4) for i in range(num)}
    expected = next(iter(weights.values())).clone()
    quorum = Quorum(id=1, members=tuple(QuorumMember(name, "1", FRESH) for name in weights))

    def heal(name: str) -> Progress | None:
        settings = Settings.resolve({}, replica_id=name, bind="127.0.0.1", heal_timeout=TIMEOUT_S)
        state = StateRegistry()
        state.register("weights", weights[name].copy_, lambda: weights[name])
        rank = Rank(name)
        rank.plan = plan(quorum, name)
        with closing(Connections(settings, ProcessGroupGloo())) as connections:
            connections.allow_meeting()
            connections.meet(quorum, records)
            healer = Healer(transports[name], state, connections, settings)
            return healer.heal(rank.plan, records, rank, features=())

    with RendezvousStore() as store, ThreadPoolExecutor(num) as pool, ExitStack() as stack:
        new = partial(HTTPTransport, token=os.urandom(16).hex(), same_host=False)
        transports = {name: stack.enter_context(new()) for name in weights}
        records = {
            name: Record(
                replica_id=name, incarnation="1", rendezvous=store.address, transports=(own.address,)
            )
            for name, own in transports.items()
        }
        began = time.monotonic()
        reports = list(filter(None, pool.map(heal, weights)))
        seconds = time.monotonic() - began
    assert all(torch.equal(own, expected) for own in weights.values()), "all have the first replica's weights"
    sent: Counter[str] = Counter()
    for report in reports:
        sent.update({source.address: source.bytes_received for source in report.sources})
    return {
        "replicas": num,
        "transfer_s": seconds,
        "copies_sent": sent.total() / nbytes,
        "most_copies_sent": max(sent.values()) / nbytes,
    }


def main() -> None:
    """Parse the command line and measure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    add = parser.add_argument
    add("--ranks", type=int, default=1024, metavar="N", help="ranks that meet and vote (default: 1024)")
    add("--replicas", type=int, default=64, metavar="N", help="replicas in the transfer (default: 64)")
    add("--state-mib", type=int, default=16, metavar="N", help="size of the state (default: 16)")
    add("--json", action="store_true", help="print JSON")
    args = parser.parse_args()
    if min(args.ranks, args.replicas) < 2 or args.state_mib < 1:
        parser.error("--ranks and --replicas must be at least 2, and --state-mib at least 1")
    resource.setrlimit(resource.RLIMIT_NOFILE, (SOFT_LIMIT, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    row = rendezvous(args.ranks) | first_transfer(args.replicas, args.state_mib << 20)
    print(json.dumps(row) if args.json else "\n".join(f"{name:18}{value:.4g}" for name, value in row.items()))


if __name__ == "__main__":
    main()
