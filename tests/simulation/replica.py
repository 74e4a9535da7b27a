"""The simulated host and launcher of a replica group, and the job that contains all groups."""

from __future__ import annotations

import itertools
from typing import Any

from ftkit.core import events as ev
from ftkit.core.machine import Member
from ftkit.core.model import FRESH, Policy, Quorum, QuorumMember, Version
from tests.simulation.checks import Checks
from tests.simulation.fake_etcd import FakeEtcd
from tests.simulation.group import Group, Luck
from tests.simulation.keeper import Keeper
from tests.simulation.survivor import Survivor
from tests.simulation.trainer import START_STATE, Process, Trainer
from tests.simulation.world import World

FREEZE_GRACE_S = 0.4


class Job:
    """The shared parts of a job: etcd, the network between members, the process groups and the checks."""

    def __init__(
        self,
        world: World,
        policy: Policy,
        ttl: float,
        member_class: type[Member] = Member,
        num_ranks: int = 1,
    ) -> None:
        """Create a job without members."""
        self.world, self.policy, self.member_class = world, policy, member_class
        self.etcd = FakeEtcd(world, ttl)
        self.num_ranks = num_ranks
        """The number of processes in each replica group."""
        self.replicas: dict[str, Replica] = {}
        self.islands: dict[str, int] = {}
        self.luck = Luck()
        self.kill_sources = self.num_streams = 0
        self.has_hangs = self.has_probes = False
        self.refusing: set[str] = set()
        """The incarnations whose ports refuse connections, whether or not their processes are alive."""
        self.only_hangs = False
        """Whether the only faults are hangs, slow phases and crashes, so that each delay has one culprit."""
        self.default_plan, self.takes_over = 0, range(0)
        """See `Schedule`."""
        self.max_retries = 1_000_000
        self.num_questions = 0
        self.victim = 0
        """It selects the replica that misses a commit in `tails.py`."""
        self.num_places = 1
        self.num_steps = 0
        """The length of the script's loop; 0: it has no end."""
        self.final_save_fails = False
        """Whether the next writer that reaches the end of its loop dies there."""
        self.unsaved_by: QuorumMember | None = None
        """The writer that has died in that way."""
        self.overshoot = 0
        """The number of extra steps that a replica attempts if it joined in the middle of training."""
        self.saved: tuple[Version, int] | None = None
        """The newest checkpoint, which all replica groups can read."""
        self.resumes = False
        """Whether a restarted replica loads the shared checkpoint."""
        self.planned_replicas = 0
        self.process_class = Process
        self.observer: Any = None
        """What the ranks of `process_class` record for their own checks."""
        self.directory: Any = None
        """The `Directory` of a job with `checkpoint_dir`."""
        self.ailment: Any = None
        """The `Ailment` of a job in which a member or a batch is wrong."""
        self.checks = Checks(self)
        self.etcd.on_put = self.checks.put
        self._groups: dict[tuple[object, ...], Group] = {}

    def needs_all(self, step: int) -> bool:
        """Return whether the step that follows `step` committed ones needs all of the default plan."""
        return step not in self.takes_over

    def add(self, name: str) -> Replica:
        """Start a new replica group."""
        replica = self.replicas[name] = Replica(self, name)
        replica.start()
        return replica

    def group(self, quorum: Quorum, place: int) -> Group:
        """Return a quorum's process group for one rank. Different quorums with equal ids do not share it."""
        return self._groups.setdefault(
            (quorum.id, quorum.members, place), Group(self.world, quorum, self.luck)
        )

    def can_talk(self, a: Process, b: Process) -> bool:
        """Return whether two processes can reach each other."""
        return self.islands_meet(a.name, b.name)

    def islands_meet(self, a: str, b: str) -> bool:
        """Return whether the hosts of two members can reach each other."""
        return self.islands.get(a, 0) == self.islands.get(b, 0)

    def trainers(self) -> list[Trainer]:
        """Return the live trainers."""
        return [r.trainer for r in self.replicas.values() if r.trainer is not None and r.trainer.alive]

    def on_heal(self, healing: Process) -> None:
        """Crash a participant of a heal that has just begun, if such a fault is pending."""
        plan = healing.rank.plan
        if self.kill_sources > 0 and plan is not None:
            self.kill_sources -= 1
            victim = self.world.rng.choice([*plan.sources, healing.name])
            self.world.after(self.world.between(0.0, 0.1), self.replicas[victim].crash)


class Replica:
    """The host of one replica group, and the launcher that restarts its processes."""

    def __init__(self, job: Job, name: str) -> None:
        """Create a replica whose processes are not running yet."""
        self.job, self.name = job, name
        self.world, self.etcd = job.world, job.etcd
        self.trainer: Trainer | None = None
        self.keeper: Keeper | None = None
        self.machine_frozen = False
        self.cut = False
        self.mute_until = 0.0
        """The time until which no ticket of this replica reaches etcd."""
        self.wanted = True
        self.restart_s = (0.2, 3.0)
        """The shortest and the longest delay before a restart."""
        self.checkpoint: tuple[Version, int] = (FRESH, START_STATE)
        self._incarnations = itertools.count(1)

    def start(self, *, from_checkpoint: bool = False) -> None:
        """Start the processes."""
        if not self.wanted or (self.trainer is not None and self.trainer.alive):
            return
        if self.machine_frozen:
            self.thaw_machine()
        version, state = self.checkpoint if from_checkpoint else (FRESH, START_STATE)
        if self.job.resumes and self.job.saved is not None:
            version, state = self.job.saved
        incarnation = f"{self.name}{next(self._incarnations)}"
        self.world.say(self.name, "starts as %s at %s", incarnation, version)
        self.trainer = Trainer(self, incarnation, version, state)
        self.trainer.start()
        self._start_keeper()

    def _start_keeper(self) -> None:
        trainer = self.trainer
        if trainer is not None and trainer.alive:
            self.keeper = Keeper(self, trainer)
            trainer.connect(self.keeper)

    # -- exits ------------------------------------------------------------------------------------

    def crash(self) -> None:
        """Kill the trainer; its keeper sees the connection close."""
        trainer, keeper = self.trainer, self.keeper
        if trainer is None or not trainer.alive:
            return
        self.world.say(self.name, "is killed")
        trainer.die(sockets_close=not self.machine_frozen)
        if keeper is not None and keeper.alive:
            keeper.hear(ev.Died("SIGKILL", trainer.version))
        self._restart_later()

    def lose(self, *, sockets_close: bool = False) -> None:
        """Simulate the loss of the host or of a container, which leaves no proof of death."""
        if self.trainer is None or not self.trainer.alive:
            return
        self.world.say(self.name, "loses its machine")
        self.trainer.die(sockets_close=sockets_close)
        if sockets_close:
            self.job.refusing.add(self.trainer.incarnation)
        if self.keeper is not None:
            self.keeper.stop()
        self._restart_later()

    def lose_first_node(self, away_s: float) -> None:
        """Lose the keeper's node of a group that spans several. The launcher of another node survives.

        The keeper may be dead, or it may only be frozen or cut off from the other node for `away_s` seconds.
        """
        trainer, keeper = self.trainer, self.keeper
        if trainer is None or not trainer.alive or keeper is None:
            return
        way = self.world.rng.choice(("dead", "frozen", "apart"))
        self.world.say(self.name, "loses its first node, which is %s", way)
        if way == "frozen":
            self.freeze_machine(away_s)
        trainer.die(sockets_close=False)
        if way == "dead":
            keeper.stop()
        else:
            self.world.after(away_s, keeper.hear, ev.Died("connection lost", trainer.version))
        Survivor(self, trainer.incarnation)
        self._restart_later()

    def replace_other_node(self, away_s: float) -> None:
        """Restart the group without a frozen node, whose launcher reaps its ranks only after `away_s`."""
        if self.trainer is not None and self.trainer.alive:
            self.world.after(away_s, Survivor, self, self.trainer.incarnation)
            self.lose(sockets_close=True)

    def end(self, trainer: Trainer) -> None:
        """Make the processes exit on their own, and schedule a restart."""
        if trainer.alive:
            trainer.die(sockets_close=True)
            if self.keeper is not None:
                self.keeper.stop()
            self._restart_later()

    def left(self, trainer: Trainer) -> None:
        """Stop the trainer after the keeper has recorded its graceful exit."""
        if trainer.alive and trainer.leaves:
            self.world.say(self.name, "has left")
            trainer.die(sockets_close=True)
            self.wanted = False

    def _restart_later(self) -> None:
        delay = self.world.between(*self.restart_s)
        self.world.after(delay, self._restart, self.world.chance(0.3))

    def _restart(self, from_checkpoint: bool) -> None:
        if self.keeper is not None and self.keeper.alive:
            # The launcher waits for the keeper to exit.
            self.world.after(0.5, self._restart, from_checkpoint)
        else:
            self.start(from_checkpoint=from_checkpoint)

    def kill_keeper(self) -> None:
        """Kill the keeper; the trainer notices and starts another."""
        if self.keeper is None or not self.keeper.alive or self.trainer is None:
            return
        self.world.say(self.name, "keeper is killed")
        self.trainer.contact()
        self.keeper.stop()
        self.trainer.keeper = None
        self.world.after(self.world.between(0.1, 0.8), self._replace_keeper, self.trainer)

    def _replace_keeper(self, trainer: Trainer) -> None:
        if trainer is not self.trainer or not trainer.alive:
            return
        if not trainer.runs():
            self.world.after(0.3, self._replace_keeper, trainer)
            return
        self._start_keeper()

    # -- suspension -------------------------------------------------------------------------------

    def freeze_trainer(self, seconds: float) -> None:
        """SIGSTOP the trainer; its keeper notices after a while."""
        trainer = self.trainer
        if trainer is None or not trainer.runs():
            return
        self.world.say(self.name, "trainer is stopped for %.1f s", seconds)
        trainer.contact()
        trainer.frozen = True
        self.world.after(FREEZE_GRACE_S, self._notice_freeze, trainer, True)
        self.world.after(seconds, self._thaw_trainer, trainer)

    def _notice_freeze(self, trainer: Trainer, on: bool) -> None:
        if trainer.alive and trainer.frozen == on and self.keeper is not None and self.keeper.alive:
            self.keeper.hear(ev.Frozen(on or self.keeper.detector.hangs))

    def _thaw_trainer(self, trainer: Trainer) -> None:
        if not trainer.alive or not trainer.frozen:
            return
        self.world.say(self.name, "trainer goes on")
        trainer.frozen = False
        self.world.after(self.world.between(0.0, 0.2), self._notice_freeze, trainer, False)
        if trainer.runs():
            trainer.thaw()

    def freeze_machine(self, seconds: float) -> None:
        """Suspend the whole machine."""
        if self.machine_frozen or self.trainer is None or not self.trainer.alive:
            return
        self.world.say(self.name, "machine is suspended for %.1f s", seconds)
        self.trainer.contact()
        self.machine_frozen = True
        if self.keeper is not None:
            self.etcd.link_changed(self.keeper)
        self.world.after(seconds, self.thaw_machine)

    def thaw_machine(self) -> None:
        """Resume the host, whose processes do not know that time has passed."""
        if not self.machine_frozen:
            return
        self.world.say(self.name, "machine goes on")
        self.machine_frozen = False
        trainer, keeper = self.trainer, self.keeper
        first = self.world.chance(0.5)
        if first and trainer is not None and trainer.runs():
            trainer.thaw()
        if keeper is not None:
            keeper.thaw()
        if not first and trainer is not None and trainer.runs():
            trainer.thaw()

    # -- the network ------------------------------------------------------------------------------

    def set_cut(self, on: bool) -> None:
        """Cut this machine off from etcd, or connect it again."""
        if self.cut == on:
            return
        self.world.say(self.name, "is cut off from etcd" if on else "reaches etcd again")
        if self.trainer is not None:
            self.trainer.contact()
        self.cut = on
        if self.keeper is not None:
            self.etcd.link_changed(self.keeper)
