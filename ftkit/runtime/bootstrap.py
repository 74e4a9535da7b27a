"""Set up a rank and connect it to the job.

The rank needs a rendezvous store, a transport for its state, and the keeper. It also connects to the other
ranks of its replica group. This module's work is done when the group is a member of the job.
"""

from __future__ import annotations

import itertools
import logging
import os
import re
import socket
import time
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import cached_property

import msgspec
from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]
from torch.distributed.rendezvous import rendezvous

from ftkit.config import Settings, agent_store, launch_pipe, restart_count
from ftkit.config.addresses import Address
from ftkit.config.private import host_secret
from ftkit.config.release import describe_mix, release
from ftkit.core.declaration import Declaration
from ftkit.core.experiment import IN_EARLIER_TRAINING, Experiment
from ftkit.core.protocol import PROTOCOL
from ftkit.errors import ConfigError, EtcdUnavailable, GroupOver, KeeperError, Left, Overtaken, QuorumTimeout
from ftkit.groups.store import RendezvousStore, join_address
from ftkit.keeper.client import KeeperAddress, KeeperClient
from ftkit.keeper.messages import NAME_WILL_BE_FREE, AskSetup, Hello, Moved, SetupStatus, ToRank, Welcome
from ftkit.keeper.processes import pid_space
from ftkit.keeper.status_pipe import StatusWriter, TrainerStarted
from ftkit.runtime.alone import LoneKeeper
from ftkit.runtime.experiment import own_experiment
from ftkit.runtime.plan import kept_replicas
from ftkit.runtime.quorum.mailbox import Mailbox
from ftkit.runtime.state.registry import StateRegistry, fingerprint
from ftkit.runtime.state.trainings import Training

logger = logging.getLogger(__name__)

_REPORT_S = 5.0
"""After how many seconds a wait for the other replicas' setup is first logged."""

_NO_ETCD = (
    "no etcd listens at %s, so this script waits for one. Start the script with `ftkit launch --groups 2 -- "
    "train.py`, which runs an etcd, or in one process with `FTKIT_ALONE=1 python train.py`. To join a job "
    "elsewhere, set FTKIT_ETCD"
)

_LEFT_EARLY = "this replica was asked to leave before it had joined the job"

_starts: defaultdict[tuple[int | None, int], Iterator[int]] = defaultdict(itertools.count)
"""Counts the managers of each rank at each store, so that a later one reads no key of an earlier one."""


def _look_for_local_etcd(urls: tuple[str, ...]) -> None:
    """Say how to start a script whose etcd should be on this host. That etcd may still come up in time."""
    if local := re.fullmatch(r"http://(127\.0\.0\.1|localhost):(\d+)", ",".join(urls)):
        try:
            socket.create_connection((local[1], int(local[2])), timeout=1.0).close()
        except OSError:
            logger.warning(_NO_ETCD, urls[0])


class Bootstrap:
    """Connects a newly started process to the job.

    It starts the keeper, and registers the replica group. This happens once,
    before the first step.
    """

    def __init__(
        self,
        settings: Settings,
        mailbox: Mailbox,
        state: StateRegistry,
        *,
        transport_address: str,
        user_data: dict[str, str],
        declaration: Declaration | None,
        hear: Callable[[ToRank], None],
    ) -> None:
        """Create the client for the keeper, without starting that process. `hear` receives its messages."""
        self._settings = settings
        self._mailbox = mailbox
        self._state = state
        self._transport_address = transport_address
        self._user_data = user_data
        self.store: RendezvousStore | None = None
        self._local_store: RendezvousStore | None = None
        """A rendezvous store on the loopback interface, for a replica group whose ranks share one host.

        This store keeps working if the host's network address changes.
        """
        self.group_store = ""
        """The address (host:port) of the rendezvous store of group rank 0."""
        self._group_store: Store | None = None  # this reference keeps rank 0's server alive
        incarnation = uuid.uuid4().hex
        self._number = next(_starts[None if agent_store() else settings.master_port, settings.group_rank])
        self.training = Training(settings, declaration)
        self.experiment: Experiment | None = None
        """What this replica has been asked to train. Only rank 0 knows it, from the time that it joins."""
        self.may_skip_training = False
        """Whether the script is able to skip this training run.

        A script may train several times in a row. A restarted replica must skip the runs that its peers have
        already finished.
        """
        self._layout: tuple[str, ...] = ()
        self._planned_replicas = self._num_barriers = 0
        self._broadcasts = itertools.count(1)
        self.setup: SetupStatus | None = None
        """The latest result of `meet`."""
        kind = LoneKeeper if settings.alone else KeeperClient
        self.keeper = kind(
            settings,
            rank=settings.group_rank,
            incarnation=incarnation,
            hello=self._hello,
            on_message=hear,
            on_lost=mailbox.fail,
        )
        self._address: KeeperAddress | None = None
        self._joined = False

    def start(self) -> None:
        """Start the keeper process on group rank 0. On the other ranks, look up the keeper's address.

        This method does not join the job; `join` does.
        """
        settings = self._settings
        StatusWriter(*launch_pipe()).send(TrainerStarted(os.getpid()))
        if settings.group_rank == 0:
            self.store = RendezvousStore(settings.bind, settings.advertise)
            if settings.group_world_size > 1 and settings.is_on_one_host:
                self._local_store = RendezvousStore()
            self.group_store = (self._local_store or self.store).address
            self.keeper.start()
        if settings.group_world_size > 1:
            self._address = self._share(self.keeper.address() if settings.group_rank == 0 else None)
        self.training.warn_of_error()
        if isinstance(self.keeper, LoneKeeper) and self._group_store is not None:
            prefix = f"ftkit/alone/{restart_count()}/{self._number}"
            self.keeper.meet_ranks(PrefixStore(prefix, self._group_store), self.group_store)
        elif settings.group_rank == 0 and not (settings.alone or launch_pipe()[0]):
            _look_for_local_etcd(settings.etcd)

    def move(self, address: Address, transport_address: str) -> None:
        """Switch to a new network address of this host.

        The rendezvous store restarts at that address. The keeper then announces the new
        addresses of the store and the transport to the other replicas.
        """
        before = self.store
        self._transport_address = transport_address
        if before is not None:
            self.store = RendezvousStore(*address)
            before.close()
        rendezvous = "" if self.store is None else self.store.address
        self.keeper.send(Moved(transport=transport_address, rendezvous=rendezvous))

    def _share(self, address: KeeperAddress | None) -> KeeperAddress:
        """Send two addresses from rank 0 to the other ranks of this replica group, through torchrun's store.

        They are the addresses of the keeper and of the rendezvous store. The training's place travels with
        them. Return the keeper's address.
        """
        from ftkit.runtime.group_secrets import receive, send  # A group of one rank needs no cryptography.

        settings = self._settings
        if settings.master_addr is None or settings.master_port is None:
            raise ConfigError(
                f"a replica of {settings.group_world_size} ranks needs MASTER_ADDR and MASTER_PORT: "
                "start it with torchrun, or with `ftkit launch --nproc-per-group`"
            )
        url = (
            "env://" if agent_store() else f"tcp://{join_address(settings.master_addr, settings.master_port)}"
        )
        found = rendezvous(url, settings.group_rank, settings.group_world_size)
        store, _, _ = next(found)
        self._group_store = store
        key = f"ftkit/{settings.job}/{restart_count()}/{self._number}"
        # Anyone can read torch's store, and both addresses contain a secret.
        secret = settings.token or (host_secret() if settings.is_on_one_host else "")
        if address is not None:
            store.set(f"{key}/release", release())
            send(
                store,
                key,
                secret,
                msgspec.json.encode((self.group_store, address, self.training.place)),
                settings.group_world_size,
            )
            return address
        try:
            shared = receive(store, key, secret, settings.group_rank)
        except ValueError:
            raise ConfigError(
                f"rank {settings.group_rank} of {settings.replica_id} cannot read what rank 0 has sent; give "
                "all ranks the same FTKIT_TOKEN"
            ) from None
        theirs = store.get(f"{key}/release").decode()
        if theirs != release():
            raise ConfigError(describe_mix(f"rank {settings.group_rank}", release(), "rank 0", theirs))
        kind = tuple[str, KeeperAddress, tuple[int, str]]
        self.group_store, keeper, place = msgspec.json.decode(shared, type=kind)
        self.training.take(place)
        return keeper

    def _describe(self) -> Experiment:
        state = self._state
        tuning = state.tuning.digest if state.tuning.knows_schedulers else ""
        self.experiment = own_experiment(self._settings, state.optimizers(), self.training, tuning)
        return self.experiment

    def _hello(self) -> Hello:
        settings = self._settings
        first = settings.group_rank == 0
        experiment = None
        if first and self._mailbox.welcome is None:  # a replacement keeper gets the same layout
            self._layout = self._state.layout()
            experiment = self._describe()
        return Hello(
            rank=settings.group_rank,
            pid=os.getpid(),
            pids=pid_space(),
            host=socket.gethostname(),
            transport=self._transport_address,
            rendezvous="" if self.store is None else self.store.address,
            fingerprint=fingerprint(self._layout),
            layout=self._layout,
            sharding=self._state.sharding(settings.group_world_size),
            user_data=self.training.earlier_results | self._user_data,
            trains_locally=self._state.beside_training,
            has_copies=self._state.has_copies,
            run=self.training.run(),
            release=release(),
            experiment=experiment,
            may_skip_training=self.may_skip_training,
            planned_replicas=self._planned_replicas,
            protocol=PROTOCOL,
        )

    def planned_replicas(self) -> int:
        """Return the number of replicas that the job was planned for.

        All replicas get the same number, so that they size epochs and schedules alike.
        """
        if self._settings.planned_batch:
            return self._settings.planned_replicas
        return max(self.job_size(), self._kept_replicas)

    @cached_property
    def _kept_replicas(self) -> int:
        return kept_replicas(self._settings, self.training)

    def job_size(self) -> int:
        """Return the number of replicas that start together. Only the first call asks etcd."""
        if not self._planned_replicas:
            self._planned_replicas = size = self.keeper.ask_size(self._address or self.keeper.address())
            if (
                self._settings.expected_replicas is not None
                and size != self._settings.planned_replicas
                and not self._settings.planned_batch
            ):
                logger.warning(
                    "this replica expects %d replicas, but it sizes epochs and schedules for %d, like the "
                    "replicas that started before it; set expected_replicas to the same value on all hosts",
                    self._settings.planned_replicas,
                    size,
                )
        return self._planned_replicas

    def meet(
        self, interrupted: Callable[[], bool], *, is_barrier: bool = False, value: bytes | None = None
    ) -> SetupStatus:
        """Wait until the replicas that start together have chosen a writer, or have reached this barrier.

        With `value`, also wait for the value that the writer has passed in the same call.

        Raises:
            Left: `interrupted` has returned True. This is a SystemExit with code 0.
        """
        if self._joined:  # The job has refused this replica, or is past this training.
            return SetupStatus(is_late=True)
        if self.setup is not None and not is_barrier and value is None:
            return self.setup
        self._num_barriers += is_barrier
        run = self.training.run()
        question = AskSetup(self._settings.group_rank, self._num_barriers, self.job_size(), run)
        if value is not None:
            question = msgspec.structs.replace(question, broadcast=next(self._broadcasts), value=value)
        began = time.monotonic()
        report_s = _REPORT_S
        while (status := self.keeper.ask_setup(self._address or self.keeper.address(), question)).waits_for:
            waited_s = time.monotonic() - began
            if waited_s > report_s:
                logger.warning("the script's setup has waited %.0f s for %s", waited_s, status.waits_for)
                report_s *= 4
            # Each question reads one key per replica, so the replicas of a large job ask less often.
            self._mailbox.wait(interrupted, min(waited_s / 10, 1.0) + question.planned_replicas / 100)
            if interrupted():
                raise Left(_LEFT_EARLY)
        self.setup = status
        return status

    def join(self, interrupted: Callable[[], bool]) -> Welcome:
        """Register this replica group with the job. Stop waiting if `interrupted` returns True.

        Raises:
            Left: the wait was interrupted. This is a SystemExit with code 0.
            Overtaken: the other replicas have finished this training run and begun the script's next one.
            FtkitError: the keeper refused the group, for example for its name, its model or its settings.
            EtcdUnavailable: etcd did not answer within `timeout`.
            QuorumTimeout: a predecessor that is leaving has kept the name for `quorum_timeout`.
        """
        try:
            return self._join(interrupted)
        except (GroupOver, KeeperError):
            if interrupted():  # A faster rank of this group has followed the same request.
                raise Left(_LEFT_EARLY) from None
            raise

    def _join(self, interrupted: Callable[[], bool]) -> Welcome:
        if not self._joined:
            settings = self._settings
            if settings.checkpoint_dir or not settings.alone:
                self._state.record_tuning()
            if settings.checkpoint_dir and settings.alone and settings.group_rank == 0:
                self._describe()  # No keeper asks for the experiment, but the checkpoints need it.
            self.keeper.connect(self._address or self.keeper.address())
            self._joined = True
        mailbox = self._mailbox

        def has_answer() -> object:
            return mailbox.welcome or mailbox.fatal or interrupted()

        mailbox.wait(has_answer, self._settings.timeout)
        if mailbox.waiting.startswith(NAME_WILL_BE_FREE):
            mailbox.wait(has_answer, self._settings.quorum_timeout)
            if not has_answer():
                raise QuorumTimeout(f"could not join within quorum_timeout: {mailbox.waiting}")
        if isinstance(mailbox.fatal, Overtaken):
            # The keeper exits now, but loading the finished training's result needs the job's size.
            self._planned_replicas = self._planned_replicas or self._settings.planned_replicas
            self.training.end()
        mailbox.check()
        welcome = mailbox.welcome
        if welcome is None and interrupted():
            raise Left(_LEFT_EARLY)
        if welcome is None:
            if mailbox.waiting.endswith(IN_EARLIER_TRAINING):
                self.training.retry_previous()
            raise EtcdUnavailable(
                f"could not join job {self._settings.job!r} within {self._settings.timeout:g} s (timeout): "
                f"{mailbox.waiting}; etcd is expected at {', '.join(self._settings.etcd)}"
            )
        return welcome

    def close(self) -> None:
        """Close the rendezvous stores and the connection to the keeper process."""
        try:
            self.keeper.close()
        except KeeperError as error:
            logger.debug("could not disconnect from the keeper process, which has already exited: %s", error)
        for store in filter(None, (self.store, self._local_store)):
            store.close()
