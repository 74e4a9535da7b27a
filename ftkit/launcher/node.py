"""The life of one node of a replica group, as a state machine without I/O.

The caller passes in events and the time, and carries out the effects that `tick` returns. It also runs the
health check while the phase is `CHECKING`, and holds the node rank that `election` wants. The phases are::

    waiting ──> spare ──> checking ──> meeting ──> running ──> over
       ^          ^───── the places change ──┘        │
       └───────────────── restart ────────────────────┘

A node passes at once through a phase that it does not need, and each phase can lead to `OVER`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from enum import Enum, auto

from msgspec.structs import replace

from ftkit.config import Settings
from ftkit.config.release import describe_mix, release
from ftkit.core.exits import Failure, Kind
from ftkit.errors import FINAL_EXIT, LEFT_EXIT, SICK_EXIT
from ftkit.keeper.processes import describe_code
from ftkit.launcher.blame import Blame, find_blame
from ftkit.launcher.election import Election
from ftkit.launcher.group_start import GroupStart
from ftkit.launcher.messages import (
    Effect,
    Ended,
    Message,
    NodeAction,
    NodeExit,
    NodeHello,
    NodeLost,
    NodeReport,
    Send,
    Start,
    Stranger,
)
from ftkit.launcher.outcome import StartOutcome, shell_code
from ftkit.launcher.restarts import MOST_STRIKES, NodeHost, RestartHistory, Review
from ftkit.launcher.spec import LaunchSpec
from ftkit.launcher.status import REPORT_AFTER_S
from ftkit.telemetry.event_log import ID_LENGTH, Event

BEAT_S = 0.25
_CANNOT_RUN = (126, 127)
"""The codes with which a shell says that it cannot run a command."""
_WITNESSES = 3
"""The number of nodes that log their verdict on a failure. One of them may be lost or cut off."""
REFUSED_S = 30.0
"""How long a node asks a node 0 that refuses it. That node may be left over from the previous run."""
_RELEASE = " with ftkit "
"""What precedes the release in `NodeHello.flags`. Earlier releases compare that field, and show it."""


class NodePhase(Enum):
    """What a node is doing. Each docstring names the phase's time limit."""

    WAITING = auto()
    """It waits for the delay of a restart, at most `--max-restart-delay`."""
    SPARE = auto()
    """It waits for a node rank, for `quorum_timeout` beyond the time in which the group is complete."""
    CHECKING = auto()
    """It waits `timeout` for the health check."""
    MEETING = auto()
    """It waits `quorum_timeout` for the group's other nodes."""
    RUNNING = auto()
    """Its ranks run or end, within the limits of `GroupStart`."""
    OVER = auto()


class NodeMachine:
    """One node of one replica group, across all starts of that group."""

    def __init__(
        self,
        spec: LaunchSpec,
        settings: Settings,
        name: str,
        host: NodeHost,
        now: float,
        *,
        uniform: Callable[[], float],
        new_port: Callable[[], int],
    ) -> None:
        """Create the machine. `uniform` draws a random number, and `new_port` a port for the ranks."""
        self._spec = spec
        self._settings = settings
        self.name = name
        self._host = host
        self._uniform = uniform
        self._new_port = new_port
        self.phase = NodePhase.WAITING
        self.exit: NodeExit | None = None
        self.election = Election(spec.node, settings.lease_ttl, now) if spec.has_spares else None
        self.node = 0 if spec.has_spares else spec.node or 0
        self.first_host = spec.first_host
        self.kept_ranks = [*range(spec.num_ranks)]
        """The original numbers of the node's ranks. `[0, 1, 3]` means that the group has dropped rank 2."""
        self.history = RestartHistory()
        self.start = Start(0, (), self.history)
        self.attempt = GroupStart(spec, settings, self._emit, now)
        """The current start, or the last one. It takes the events of the ranks and the keeper."""
        self._effects: list[Effect] = []
        self._now = self._since = self._heard_at = self._beat_at = now
        self._woke_at = -math.inf
        self._refused_at = math.inf
        self._hellos: dict[int, NodeHello] = {}
        self._report: NodeReport | None = None
        self._told = self._link_error = ""
        self._is_stopped = False

    @property
    def ranks(self) -> range:
        """The ranks of the group that run on this node."""
        return range(self.node * len(self.kept_ranks), (self.node + 1) * len(self.kept_ranks))

    @property
    def hello(self) -> NodeHello:
        """The message with which this node introduces itself."""
        return NodeHello(self._spec.flags + _RELEASE + release(), self._host, self.history)

    # -- events ------------------------------------------------------------------------------------

    def stop(self, now: float, *, at_once: bool = False, notice_s: float | None = None) -> None:
        """End this node. If the group runs, its ranks on all nodes leave first, or are killed `at_once`."""
        self._is_stopped = True
        if self.phase is NodePhase.RUNNING:
            self.attempt.note(StartOutcome(stopped=self._host.name, notice_s=notice_s))
            if at_once:
                self.attempt.kill(now)
        elif self._spec.is_scheduled:
            self._end(NodeExit(LEFT_EXIT, "this node has left on request and should be started again", True))
        else:
            code = shell_code(self.attempt.outcome.status)
            self._end(NodeExit(code, "not restarted, because the launcher is stopping"))

    def checked(self, status: int) -> None:
        """Take the exit status of the health check."""
        if status == 0:
            self._enter(NodePhase.MEETING)
        elif status in _CANNOT_RUN:  # A misspelled command would retire every host.
            why = f"the shell cannot run the command of --health-check (exit {status})"
            self._end(NodeExit(FINAL_EXIT, why, is_replaced=True, ends_host=True))
        else:
            self._fail_check(describe_code(status))

    def receive(self, node: int, message: Message, now: float) -> None:
        """Take a message from another node."""
        self._advance(now)
        if self.phase is NodePhase.MEETING:
            self._receive_in_meeting(node, message)
        elif self.phase is NodePhase.RUNNING and node in self.attempt.others:
            if isinstance(message, NodeReport):
                self.attempt.hear_node(node, message)
            elif isinstance(message, NodeLost) and now < self._woke_at + self._settings.lease_ttl:
                cause = f"node {self.node} stood still for longer than lease_ttl"
                self.attempt.lose_node(node, Failure(Kind.LOST, self._host.name), cause)
            elif isinstance(message, NodeLost):
                cause = f"the connection to node {node} was lost ({message.why})"
                self.attempt.lose_node(node, Failure(Kind.LOST, self.start.hosts[node].name), cause)

    def tick(self, now: float) -> list[Effect]:
        """Do what is due, and return the effects of all events since the last call."""
        self._advance(now)
        if self.phase is NodePhase.RUNNING:
            self._run()
        elif self.phase is NodePhase.WAITING and now >= self._since:
            self._enter(NodePhase.SPARE)
        if self.phase is NodePhase.SPARE:
            self._take_place()
        if self.phase is NodePhase.CHECKING and now >= self._since + self._settings.timeout:
            self._fail_check(f"no result within {self._settings.timeout:g} s, the setting timeout")
        if self.phase is NodePhase.MEETING:
            self._meet()
        effects = self._effects
        self._effects = []
        return effects

    # -- before the ranks start --------------------------------------------------------------------

    def _take_place(self) -> None:
        if self.election is not None:
            roster = self.election.roster
            # A host that was frozen must not act on the place that it had before.
            if self.election.place is None or roster.time < self._since:
                self._wait_for_place(self.election)
                return
            self.node, self.first_host = self.election.place
            self._emit(f"this host is node {self.node} of {self.name}")
        self._enter(NodePhase.MEETING if self._spec.health_check is None else NodePhase.CHECKING)

    def _wait_for_place(self, election: Election) -> None:
        roster = election.roster
        why = f"waiting for a node rank from etcd, and for node 0{roster.error and ': '}{roster.error}"
        if roster.ended is not None:
            code = 1 if roster.ended.code == SICK_EXIT else roster.ended.code  # This host is not broken.
            self._end(NodeExit(code, f"{roster.ended.why}, while this host was a spare", True))
        elif roster.is_spare:
            self._since = roster.time
            self._tell("the replica has all its nodes, so this host waits as a spare")
        elif self._now > self._since + self._settings.quorum_timeout:
            self._end(NodeExit(1, f"quorum_timeout has passed while {why}", is_replaced=True))
        elif self._now > self._since + REPORT_AFTER_S:
            self._tell(why)

    def _fail_check(self, how: str) -> None:
        why = f"this node has failed its health check ({how}) and must be replaced"
        self._log("health", why, Failure(Kind.HEALTH, self._host.name))
        self._end(NodeExit(SICK_EXIT, why, is_replaced=True, ends_host=True))

    def _receive_in_meeting(self, node: int, message: Message) -> None:
        if isinstance(message, Stranger):  # Node 0 waits on, because the missing nodes may still come.
            self._link_error = f"; this node has refused a node, because {message.why}"
            return
        is_refused = isinstance(message, NodeLost) and message.is_refused
        self._refused_at = min(self._refused_at, self._now) if is_refused else math.inf
        if isinstance(message, NodeLost):
            self._hellos.pop(node, None)
            self._link_error = f": {message.why}" if self.node else ""
            if self._now >= self._refused_at + REFUSED_S:
                self._end(
                    NodeExit(1, f"node 0 has refused this node for {REFUSED_S:g} s: {message.why}", True)
                )
            return
        self._heard_at = self._now
        if isinstance(message, NodeHello):
            self._greet(node, message)
        elif isinstance(message, Start):
            self._begin(message)
        elif isinstance(message, NodeExit):
            self._end(message)

    def _greet(self, node: int, hello: NodeHello) -> None:
        """Admit a node. If its flags or release differ, only a node that has not run with the group exits."""
        if hello.flags == self.hello.flags:
            self._hellos[node] = hello
            return
        flags, _, theirs = hello.flags.partition(_RELEASE)
        why = f"node {node} has {flags}, but node 0 has {self._spec.flags}"
        if theirs != release():
            why = describe_mix(f"node {node}", theirs, "node 0", release())
        end = NodeExit(FINAL_EXIT, why, is_replaced=True)
        is_new = not any(one.history.starts for one in (self.hello, *self._hellos.values()))
        if not hello.history.starts:
            self._emit(Send(end, None if is_new else node))
        if is_new:
            self._end(end)

    def _meet(self) -> None:
        missing = [0] if self.node else sorted({*range(1, self._spec.nodes)} - {*self._hellos})
        if self.election is not None and self._has_lost_place(self.election):
            self._enter(NodePhase.SPARE)
        elif not missing:
            hellos = [self.hello, *(self._hellos[node] for node in range(1, self._spec.nodes))]
            history = max((hello.history for hello in hellos), key=lambda history: history.starts)
            hosts = tuple(hello.host for hello in hellos)
            start = Start(self._new_port(), hosts, history, self.name, self._spec.run_id)
            self._emit(Send(start))
            self._begin(start)
        elif self._now >= self._since + self._settings.quorum_timeout:
            end = NodeExit(
                1, "not all nodes of the replica have started within quorum_timeout", is_replaced=True
            )
            self._emit(Send(end) if self.node == 0 else "giving up on the other nodes")
            self._end(end)
        else:
            self._send_report(NodeReport(StartOutcome()))
            if self._now > self._since + REPORT_AFTER_S:
                is_connected = self.node and self._now < self._heard_at + REPORT_AFTER_S
                whom = f"node {', '.join(map(str, missing))} of {self.name}{self._link_error}"
                self._tell(f"waiting for {'the other nodes' if is_connected else whom}")

    def _has_lost_place(self, election: Election) -> bool:
        """Return whether the places have changed. A host that reaches no other node makes room for a spare.

        Neither side of a broken link can tell who is to blame. New hosts go first, and node 0 goes last.
        """
        turn = 1 if not self.history.starts else 2 if self.node else 3
        limit_s = turn * (3 * self._settings.timeout + self._spec.max_restart_delay_s)
        if election.roster.has_spare and self._now > self._heard_at + limit_s:
            self._emit(f"no node has answered for {limit_s:g} s (see timeout), so a spare takes this place")
            election.step_aside()
        return not election.roster.error and election.place != (self.node, self.first_host)

    # -- a start and its end -----------------------------------------------------------------------

    def _begin(self, start: Start) -> None:
        self.start = start
        # Node 0 may have given this host another rank than the one that it has asked for.
        self.node = next((n for n, host in enumerate(start.hosts) if host.id == self._host.id), self.node)
        self.history = start.history
        self.attempt = GroupStart(
            self._spec,
            self._settings,
            self._emit,
            self._now,
            host=self._host.name,
            ranks=self.ranks,
            others=[0] if self.node else self._hellos,
            is_last_strike=self.history.strikes == MOST_STRIKES - 1,
        )
        self._enter(NodePhase.RUNNING)
        self._emit(NodeAction.SPAWN)

    def _run(self) -> None:
        attempt = self.attempt
        is_over = attempt.tick(self._now)
        outcome = attempt.outcome
        if is_over and not outcome.ran_s:  # Otherwise node 0 has completed the outcome.
            has_spare = self.election is not None and self.election.roster.has_spare and self.node == 0
            outcome = replace(outcome, ran_s=self._now - attempt.began_at, has_spare=has_spare)
        self._send_report(NodeReport(outcome, is_last=is_over or (self.node > 0 and not attempt.alive)))
        if not is_over:
            return
        blame = find_blame(outcome, self._spec.num_ranks)
        self._log_verdict(outcome, blame)
        if attempt.alive:
            self._retire(
                f"rank {min(attempt.alive)} has survived SIGKILL for {attempt.exit_s:g} s (timeout), as in a "
                "hung GPU driver, so this node must be replaced"
            )
        else:
            self._decide(outcome, blame)
            self._emit(Ended(outcome))

    def _decide(self, outcome: StartOutcome, blame: Blame) -> None:
        review = Review(self._spec, self.history, outcome, blame, self.start.hosts)
        decision = review.decide(self._uniform(), is_stopped=self._is_stopped)
        self.history = decision.history
        self._host = self._host._replace(has_trained=self._host.has_trained or outcome.view.trained)
        if decision.retired == self.node:
            self._retire(decision.why)
        elif decision.code is not None:
            self._end(
                NodeExit(decision.code, decision.why, is_replaced=self._is_stopped and decision.code != 0)
            )
        else:
            if self.election is not None and decision.steps_aside == self.node:
                self.election.step_aside()
            self._emit(decision.why + self._drop_rank(blame))
            self._enter(NodePhase.WAITING, decision.delay_s)

    def _drop_rank(self, blame: Blame) -> str:
        """Apply `--min-nproc-per-group`, and return the words that say so."""
        rank = blame.failure.rank
        if rank is None or self.history.short_runs < 2 or len(self.kept_ranks) <= self._spec.least_ranks:
            return ""
        return f" without rank {self.kept_ranks.pop(rank)}, with {len(self.kept_ranks)} left"

    def _log_verdict(self, outcome: StartOutcome, blame: Blame) -> None:
        """Log the cause of a failure, where the keeper cannot know it."""
        if self.node >= _WITNESSES or (self._spec.nodes == 1 and outcome.observed is None):
            return
        has_left = outcome.verdict()[0] == LEFT_EXIT
        if has_left and outcome.stopped and outcome.view.asked:
            self._log("verdict", "it was asked to leave", Failure(Kind.LEFT, outcome.stopped))
        elif outcome.failed and not (has_left or outcome.view.was_refused):
            failure = replace(blame.failure, step=outcome.view.position[1] if outcome.view.trained else None)
            error = "" if blame.symptom is None else blame.symptom.error
            self._log("verdict", blame.cause, failure, error, self.attempt.ending_at)

    def _retire(self, why: str) -> None:
        self._log("retired", why, Failure(Kind.HEALTH, self._host.name))
        self._end(NodeExit(SICK_EXIT, why, is_replaced=True))

    # -- helpers -----------------------------------------------------------------------------------

    def _advance(self, now: float) -> None:
        """Take the time, and notice that this host has stood still for so long that the others give it up."""
        if self.phase is NodePhase.RUNNING and now - self._now > self._settings.lease_ttl - 2 * BEAT_S:
            self._woke_at = now
        self._now = now

    def _enter(self, phase: NodePhase, delay_s: float = 0.0) -> None:
        if phase is NodePhase.MEETING:
            self._hellos = {}
            self._refused_at = math.inf
            self._emit(NodeAction.CONNECT)
        elif phase is not NodePhase.RUNNING and self.phase in (NodePhase.MEETING, NodePhase.RUNNING):
            self._emit(NodeAction.DISCONNECT)
        self.phase = phase
        self._since = self._heard_at = self._now + delay_s
        self._told = self._link_error = ""

    def _end(self, end: NodeExit) -> None:
        if self.exit is None:
            self.exit = end
            self._enter(NodePhase.OVER)
            self._emit(end)

    def _send_report(self, report: NodeReport) -> None:
        beats = self._spec.in_place or (self.phase is NodePhase.MEETING and self.node == 0)
        if self._spec.nodes > 1 and (report != self._report or (beats and self._now >= self._beat_at)):
            self._report = report
            self._beat_at = self._now + BEAT_S
            self._emit(Send(report))

    def _log(self, kind: str, text: str, failure: Failure, error: str = "", time: float = math.inf) -> None:
        # All nodes derive the same id for a start that had no keeper.
        made_up = "".join(f"{host.id}{self.start.history.starts:04x}" for host in self.start.hosts[:1])
        event = Event(
            time=min(time, self._now),
            kind=kind,
            replica=self.name,
            incarnation=(self.attempt.outcome.view.incarnation or made_up)[-ID_LENGTH:],
            host=failure.host,
            step=failure.step,
            text=text,
            error=error,
            failure=failure,
        )
        self._emit(event)

    def _tell(self, text: str) -> None:
        if text != self._told:
            self._told = text
            self._emit(text)

    def _emit(self, effect: Effect) -> None:
        self._effects.append(effect)
