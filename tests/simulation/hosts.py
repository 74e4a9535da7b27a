"""Simulate the hosts of one replica group, with their launchers' real state machines (N1 to N4).

The links between the nodes, the leases in etcd, the ranks and the keeper are models. A seed chooses at most
one lasting cause of failures, in a host or in the script, and some faults that pass. The simulation knows
the true cause of each failed start, and scores the report against it.
"""

import math
import random
from collections import deque
from dataclasses import dataclass, field
from functools import cache

import msgspec

from ftkit.config import Settings
from ftkit.core.exits import Failure, Kind
from ftkit.dashboard.account import account
from ftkit.launcher.blame import symptom_of
from ftkit.launcher.election import NodeRoster
from ftkit.launcher.messages import NodeAction, NodeExit, NodeLost, Send, Start
from ftkit.launcher.node import NodeMachine, NodePhase
from ftkit.launcher.outcome import KeeperView, ScriptStage
from ftkit.launcher.restarts import NodeHost
from ftkit.launcher.spec import LaunchSpec
from ftkit.telemetry.event_log import Event
from tests.launcher.histories import BUG, DEVICE, VICTIM

TICK_S, TTL_S, HANG_S, LONGEST_S = 0.5, 5, 12, 4000
NPROC, LAST_STEP, SAVE_EVERY, BAD_STEP = 2, 60, 5, 23
OF_A_HOST = ("segfault", "cuda", "link", "hang", "mount", "probe", "import", "check", "flags", "firewall")
OF_THE_SCRIPT = ("bad batch", "bad file", "assert", "bug", "deadlock", "leak", "slow setup", "endless exit")
PASSING = ("kill", "raise", "linger", "suspend", "lose", "freeze", "stick", "outage")


class Violation(AssertionError):
    """An invariant does not hold."""


def require(condition, text):
    if not condition:
        raise Violation(text)


@cache
def settings():
    return Settings.resolve(timeout=10, lease_ttl=TTL_S, progress_timeout=HANG_S, quorum_timeout=200)


@dataclass(eq=False)
class Rank:
    host: "Machine"
    exit: tuple = (math.inf, 0, ())
    """When the process exits, with its status and its traceback."""
    is_suspended: bool = False
    is_stuck: bool = False
    has_exited: bool = False


@dataclass(eq=False)
class Run:
    """One start of the group."""

    name: str
    step: int
    ranks: dict = field(default_factory=dict)
    view: KeeperView = field(default_factory=KeeperView)
    age: int = 0
    failed_at: float = math.inf

    def tell(self, **news):
        self.view = msgspec.structs.replace(self.view, **news)


@dataclass(eq=False)
class Link:
    """One end of a connection."""

    node: int
    other: "Link" = None
    inbox: deque = field(default_factory=deque)
    silent_s: float = 0.0


class Machine:
    """A host, with what its launcher's loop does."""

    def __init__(self, world, defect=""):
        self.world, self.defect, self.name = world, defect, f"host-{len(world.hosts)}"
        spec = LaunchSpec(
            argv=("train",),
            num_groups=1,
            nproc=NPROC + (defect == "flags"),
            nodes=world.size,
            node=None,
            has_spares=True,
            is_scheduled=True,
            restarts_healthy_at_once=True,
            max_restart_delay_s=4,
            health_check="check",
            setup_timeout_s=40,
            exit_timeout_s=40,
        )
        host, port = NodeHost(self.name, f"{len(world.hosts):04}"), lambda: next(world.ports)
        self.node = NodeMachine(
            spec, settings(), "a", host, world.now, uniform=world.random.random, new_port=port
        )
        self.ranks, self.links, self.run = {}, [], None
        self.is_open, self.is_healthy, self.wakes_at = False, not defect, 0.0
        world.hosts.append(self)

    @property
    def is_up(self):
        return self.node.exit is None and self.world.now >= self.wakes_at

    def turn(self, now):
        node = self.node
        self._read_links(now)
        for number, rank in [*self.ranks.items()]:
            if now >= rank.exit[0] and not rank.is_stuck:
                self.ranks.pop(number).has_exited = True
                node.attempt.rank_exited(number, *rank.exit[1:], now)
        if node.phase is NodePhase.RUNNING and node.node == 0:
            node.attempt.hear_keeper(self.run.view, now)
        node.attempt.see_suspended([number for number, rank in self.ranks.items() if rank.is_suspended], now)
        if node.phase is NodePhase.CHECKING:
            node.checked(int(self.defect == "check"))
            self.world.failed_checks += [self.name] * (self.defect == "check")
        node.election.see(self.world.roster(self), is_busy=node.phase is NodePhase.RUNNING)
        for effect in node.tick(now):
            self._apply(effect, now)

    def _read_links(self, now):
        node = self.node
        if self.is_open and node.node and not self.links:
            first = self.world.hosts[int(node.first_host.removeprefix("host-"))]
            listens = first.is_up and first.is_open and first.node.node == 0
            is_taken = any(link.node == node.node for link in first.links)
            if listens and not is_taken and "firewall" not in (self.defect, first.defect):
                self.links.append(own := Link(0))
                own.other = Link(node.node, own, deque([node.hello]))
                first.links.append(own.other)
        for link in [*self.links]:
            link.silent_s = 0.0 if link.inbox else link.silent_s + TICK_S
            if link.silent_s > TTL_S:
                link.inbox.append(NodeLost("silent"))
            while link.inbox and link in self.links and self.world.random.random() < 0.9:
                message = link.inbox.popleft()
                self.is_open &= not isinstance(message, Start)
                if isinstance(message, NodeLost):
                    self._close(link)
                node.receive(link.node, message, now)

    def _close(self, *links):
        for link in links:
            self.links.remove(link)
            link.other.inbox.append(NodeLost("closed"))

    def _apply(self, effect, now):
        world = self.world
        match effect:
            case str():
                world.story.append(f"{now:7.1f} {self.name}: {effect}")
            case NodeAction.CONNECT | NodeAction.DISCONNECT:
                self._close(*self.links)
                self.is_open = effect is NodeAction.CONNECT
            case Send():
                for link in (link for link in self.links if effect.node in (None, link.node)):
                    link.other.inbox.append(effect.message)
            case NodeAction.SPAWN:
                port = self.node.start.port
                self.run = world.runs.setdefault(port, Run(f"run-{port}", world.saved))
                require(not self.ranks, f"N1: {self.name} starts ranks beside its old ones")
                self.ranks = {number: Rank(self) for number in self.node.ranks}
                require(not self.ranks.keys() & self.run.ranks.keys(), "N1: two hosts run one rank")
                self.run.ranks |= self.ranks
            case NodeAction.TERMINATE | NodeAction.KILL:
                for rank in self.ranks.values():
                    if now < rank.exit[0] and (effect is NodeAction.KILL or not self.run.view.joined):
                        rank.exit = now, -9 if effect is NodeAction.KILL else -15, rank.exit[2]
            case Event():
                world.log.append(msgspec.structs.replace(effect, time=effect.time + len(world.log) * 1e-6))
            case NodeExit():
                world.story.append(f"{now:7.1f} {self.name}: {effect}")
                if effect.code != 76 and not self.defect and world.usable is None:
                    world.usable = [one for one in world.leases if not one.defect]
                world.leases.pop(self, None)
                world.ended = world.ended if effect.is_replaced else effect


class World:
    """etcd, the scheduler, the script and the faults."""

    def __init__(self, seed):
        self.random = rng = random.Random(seed)
        self.size, self.cause = rng.choice((2, 3)), rng.choice(("", "", "", *OF_A_HOST, *OF_THE_SCRIPT))
        self.bad_rank = rng.randrange(self.size * NPROC)
        self.passing = {
            step: rng.choice(PASSING) for step in rng.sample(range(7, LAST_STEP, 10), rng.randrange(6))
        }
        self.now = self.outage_until = 0.0
        self.hosts, self.log, self.story = [], [], [f"seed {seed}: {self.cause or 'no lasting cause'}"]
        self.runs, self.leases, self.places = {}, {}, {}
        self.ports = iter(range(1, 10**6))
        self.saved, self.ended, self.last_exit = 0, None, (None, 0)
        self.failed_checks, self.usable = [], None
        self.truth = []
        """For each fault, its host or an empty string, and whether the report must name that host."""
        # Nodes whose flags differ in the very first start cannot tell which of them is wrong.
        self.bad_host = self.size if self.cause == "flags" else rng.randrange(self.size + 1)
        self.num_hosts = self.size + rng.choice((1, 2))

    def play(self):
        """Run until all hosts have exited, and check the invariants."""
        try:
            while not self.hosts or any(
                one.node.exit is None and one.wakes_at < math.inf for one in self.hosts
            ):
                require(self.now < LONGEST_S, "N4: the job neither ends nor makes progress")
                self._turn()
            self._judge()
        except Violation as error:
            raise Violation("\n".join([str(error), *self.story[:150]])) from None
        return self

    def _turn(self):
        self.now += TICK_S
        if len(self.hosts) < self.num_hosts and not self.ended and self.now % 2 == 0:
            Machine(self, self.cause if self.cause in OF_A_HOST and len(self.hosts) == self.bad_host else "")
        for host in self.random.sample(self.hosts, len(self.hosts)):
            if host.is_up:
                host.turn(self.now)
        for run in [*self.runs.values()][-2:]:
            if run.failed_at < math.inf:
                self._keep(run)
            elif len(run.ranks) == self.size * NPROC and run.view.stage is not ScriptStage.AFTER:
                self._train(run)

    def roster(self, host):
        """Renew a host's lease, carry out its wish, and read the keys."""
        if self.now < self.outage_until:
            return NodeRoster(self.now, error="etcd is down")
        self.leases = {one: until for one, until in self.leases.items() if until > self.now}
        self.places = {
            node: one
            for node, one in self.places.items()
            if one in self.leases and (one is not host or node == host.node.election.wanted)
        }
        self.leases[host] = self.now + TTL_S
        if (wanted := host.node.election.wanted) is not None:
            self.places.setdefault(wanted, host)
        return NodeRoster(
            self.now,
            own=next((node for node, one in self.places.items() if one is host), None),
            first_host=self.places[0].name if 0 in self.places else None,
            vacant=tuple(node for node in range(self.size) if node not in self.places),
            has_spare=len(self.leases) > self.size,
            ended=self.ended,
        )

    def _train(self, run):
        """Let a start import for four ticks, join for two, and then commit one step per tick."""
        run.age += 1
        if run.age == 5:
            run.tell(joined=True, incarnation=run.name)
            nodes = [run.ranks[node * NPROC].host.name for node in range(self.size)]
            self._record("nodes", replica="a", incarnation=run.name, nodes=nodes)
            self._record("quorum", quorum=len(self.runs), members={"a": run.name}, hosts={"a": nodes[0]})
        if self._fail_lastingly(run) or run.age < 7:
            return
        run.step += 1
        run.tell(stage=ScriptStage.IN_JOB, trained=True, position=(0, min(run.step, LAST_STEP)))
        self.saved = run.step - run.step % SAVE_EVERY
        if run.step >= LAST_STEP:
            run.tell(stage=ScriptStage.AFTER, finished=True)
            self._record("finished", replica="a", incarnation=run.name, step=run.step)
            for rank in [*run.ranks.values()][self.cause == "endless exit" :]:
                rank.exit = self.now, 0, ()
            self.truth += [("", False)] * (self.cause == "endless exit")
        elif self.now > self.outage_until and (fault := self.passing.pop(run.step, None)):
            self._inject(run, fault, self.random.choice([*run.ranks]))

    def _fail_lastingly(self, run):
        own = [number for number, rank in run.ranks.items() if rank.host.defect]
        if self.cause in OF_A_HOST and not own:
            return False
        host, is_bad_step = own and run.ranks[own[0]].host.name, run.step == BAD_STEP
        match self.cause, run.age:
            case "import", 3:
                self._fail(run, own, 1, BUG)
            case "mount", 6:
                self._fail(run, own, 2)
            case "probe", 6:
                self._fail(
                    run, [*run.ranks], 2, ("ftkit.errors.ConfigError: not the same directory",), host=host
                )
            case "segfault", 9:
                self._fail(run, own[:1], -11)
            case "cuda", 9:
                self._fail(run, own[:1], 1, DEVICE)
            case "link", 9:
                self._fail(run, [own[0], (own[0] + NPROC) % len(run.ranks)], 1, DEVICE, host=host)
            case "hang", 9:
                self._fail(run, [], host=host)
            case "slow setup", 3:
                self._fail(run, [], host="")
            case "leak", 14:
                self._fail(run, [self.bad_rank], -9)
            case "bad batch", _ if is_bad_step:
                self._fail(run, [self.bad_rank], -11)
            case "bad file" | "assert", _ if is_bad_step:
                self._fail(run, [self.bad_rank], 1, DEVICE if self.cause == "assert" else BUG)
            case "bug" | "deadlock", _ if is_bad_step:
                self._fail(run, [*run.ranks] * (self.cause == "bug"), 1, BUG, host="")
        return run.failed_at < math.inf

    def _inject(self, run, fault, number):
        rank, host = run.ranks[number], run.ranks[number].host
        self.story.append(f"{self.now:7.1f} {fault} of rank {number} on {host.name}")
        if fault == "outage":
            self.outage_until = self.now + self.random.uniform(1, 15)
            return
        host.is_healthy = False
        self.num_hosts += fault in ("lose", "stick")  # The scheduler replaces the host.
        if fault in ("kill", "stick"):
            self._fail(run, [number], -9)
            run.ranks[number ^ 1].is_stuck = fault == "stick"
        elif fault in ("raise", "linger"):
            self._fail(run, [number], 1, DEVICE)
            host.node.attempt.rank_raised(number, 1, self.now)
            rank.exit = self.now + 1 if fault == "raise" else math.inf, 1, DEVICE
        else:
            self._fail(run, [], host=host.name, is_visible=True)
            rank.is_suspended = fault == "suspend"
            host.wakes_at = {"lose": math.inf, "freeze": self.now + self.random.uniform(8, 20)}.get(fault, 0)

    def _fail(self, run, numbers, status=0, traceback=(), *, host=None, is_visible=False):
        """Fail some ranks, or hang all. The others exit with errors of their own, or wait to be killed."""
        run.failed_at = self.now
        self.truth.append((run.ranks[numbers[0]].host.name, True) if host is None else (host, is_visible))
        for number, rank in run.ranks.items():
            if number in numbers:
                rank.exit = self.now, status, traceback
            elif numbers and self.random.random() < 0.5:
                rank.exit = self.now + self.random.random(), 1, VICTIM
        if numbers:
            first = self.random.choice(numbers)
            (symptom,) = symptom_of(run.ranks[first].host.name, first, status, traceback).values()
            self._report(run, symptom.failure)

    def _keep(self, run):
        """Let the keeper report a hang, or a rank that a launcher has killed, which misleads the report."""
        suspended = "".join(run.ranks[n].host.name for n in range(NPROC) if run.ranks[n].is_suspended)
        if gone := [number for number, rank in run.ranks.items() if rank.has_exited]:
            self._report(run, Failure(Kind.CRASH, run.ranks[gone[0]].host.name, gone[0]))
        elif self.now >= run.failed_at + HANG_S and self._report(run, Failure(Kind.HANG, suspended)):
            for number in range(NPROC):
                run.ranks[number].exit = self.now, -9, ()

    def _report(self, run, failure):
        if not run.view.joined or run.view.failure or self.now < run.ranks[0].host.wakes_at:
            return False
        what = failure.kind, failure.error, run.step
        repeats = self.last_exit[1] + 1 if what == self.last_exit[0] and failure.kind.blames_script else 0
        self.last_exit = what, repeats
        run.tell(stage=ScriptStage.AFTER, failure=failure, repeats=repeats)
        self._record(
            "exit", replica="a", incarnation=run.name, host=failure.host, step=run.step, failure=failure
        )
        return True

    def _record(self, kind, **fields):
        self.log.append(Event(time=self.now, kind=kind, **fields))

    def _judge(self):
        retired = [one.name for one in self.hosts if one.is_healthy and one.node.exit.code == 76]
        require(len(retired) <= (self.cause in OF_THE_SCRIPT), f"N2: the healthy {retired} were retired")
        if self.cause not in OF_THE_SCRIPT and len(self.usable or ()) >= self.size:
            require(self.saved >= LAST_STEP, "N3: the job has ended beside a healthy spare")
        faults = account(sorted(self.log, key=lambda event: event.time)).faults
        checks = [fault.host for fault in faults if fault.kind == "health"]
        require(checks == self.failed_checks, f"report: it lists failed checks of {checks}")
        named = [fault.host for fault in faults if fault.kind != "health"]
        is_right = len(named) == len(self.truth) and all(
            one == host or not (one or is_visible)
            for one, (host, is_visible) in zip(named, self.truth, strict=True)
        )
        require(is_right, f"report: it names {named} for {self.truth}")
