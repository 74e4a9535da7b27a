"""Decide what follows a start of a replica group: an exit, a restart, or a restart with another host.

All nodes decide from the history and the outcome that node 0 has sent them, so they agree. This module
performs no I/O. docs/launching.md summarizes its rules.

In a replica that spans several nodes, a host can lose its place in two ways. If there is evidence that it is
broken, it is *retired*, and exits with 76. If it is only suspected, it *steps aside*: a spare host takes its
place, and it becomes a spare itself. A failure counts against a host only if it began on that host alone.

* If a rank exits with 76, which reports a broken device, its host is retired.
* If a host has just replaced another, and its rank exits with 2 before its first step, the new host is
  retired. The same script has trained on the old one, so the new one probably lacks a mount or a package.
* A host is retired if it causes three failures in a row, without 30 minutes of training between them. It is
  not retired if another host was just retired for the same failure. Hangs do not count toward the three.
  Exceptions of the script on rank 0 do not count either, because that rank runs code that the others skip.
* If the same failure returns at the same step after the host was replaced, the data or the script is the
  cause, so the replica ends with 2.
* If the replica keeps failing or is about to give up, and a spare is waiting, the most likely culprit steps
  aside. A hang or an NCCL error may point to no host at all. The hosts then step aside in turn, one after
  each further failure.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from ftkit.core.exits import Kind
from ftkit.core.failures import MOST_REPEATS
from ftkit.errors import FINAL_EXIT, LEFT_EXIT, SICK_EXIT, ConfigError, QuorumTimeout
from ftkit.keeper.processes import describe_code
from ftkit.launcher.blame import Blame
from ftkit.launcher.outcome import NO_RESTART, STOP_CODES, StartOutcome, shell_code
from ftkit.launcher.spec import LaunchSpec

EARLY_RESTARTS = 2
"""The most restarts of a script that has never joined the job. Such a failure usually means a bug."""
MOST_STRIKES = 3
"""The number of failures in a row after which a group tries another host."""
FORGIVEN_AFTER_S = 1800.0
"""How long a group must train until earlier failures no longer count against a host."""
JITTER = 0.25
"""The random variation of a restart's delay, so that groups that failed together do not restart together."""
DECLINED = (
    "its restart has exited with 0 without joining the job, so it has not resumed the training. Check "
    "whether the script refuses to run beside the files of its earlier start"
)
"""Why a group ends although no rank has failed. Code 0 would claim that the training has finished."""


class NodeHost(NamedTuple):
    """One command that can be a node. Several commands may have the same host name."""

    name: str
    id: str
    has_trained: bool = False


class Replacement(NamedTuple):
    """The replacement of the host at a node, after the failure that `key` stands for."""

    node: int
    host_id: str
    key: str


class RestartHistory(msgspec.Struct, frozen=True, kw_only=True):
    """What a group remembers of its earlier starts. Its nodes pass it on to the hosts that join them."""

    starts: int = 0
    joined: bool = False
    directory: str | None = None
    """The `checkpoint_dir` with which the group has trained."""
    furthest: tuple[int, int] = (0, 0)
    """The furthest position that a start has trained to. Only a start that gets further makes *progress*."""
    restarts: int = 0
    """The number of restarts since the last progress."""
    short_runs: int = 0
    """The number of restarts since a start has run for `healthy_after_s`."""
    repeats: int = 0
    """The number of restarts in a row that have raised the same exception, and got no further."""
    key: str = ""
    """`Blame.key` of the last failure."""
    accused: str = ""
    """The id of the host that has caused the last `strikes` failures."""
    strikes: int = 0
    retired_for: tuple[str, ...] = ()
    """The failures for which a host was retired. If one returns, it is no evidence against another host."""
    replacements: tuple[Replacement, ...] = ()
    """The replacements since the last progress."""


class Decision(NamedTuple):
    """What a group does after a start."""

    history: RestartHistory
    why: str
    code: int | None = None
    """The group's exit code, or None if it restarts."""
    delay_s: float = 0.0
    retired: int | None = None
    steps_aside: int | None = None


class Review:
    """One ended start of a group, seen against the earlier ones."""

    def __init__(
        self,
        spec: LaunchSpec,
        before: RestartHistory,
        outcome: StartOutcome,
        blame: Blame,
        hosts: Sequence[NodeHost],
    ) -> None:
        self._spec = spec
        self._before = before
        self._outcome = outcome
        self._blame = blame
        self._hosts = hosts
        self._history = self._next_history()

    def _next_history(self) -> RestartHistory:
        before = self._before
        view = self._outcome.view
        if view.trained and view.position > before.furthest:
            before = replace(
                before, furthest=view.position, restarts=0, replacements=(), directory=view.directory
            )
            if self._outcome.ran_s >= FORGIVEN_AFTER_S:
                before = replace(before, strikes=0, retired_for=())
        elif view.was_spare and self._blame.failure.error == QuorumTimeout.__name__:  # Its peers train.
            before = replace(before, restarts=0)
        accused = "" if self._blame.accused is None else self._hosts[self._blame.accused].id
        strikes = before.strikes if accused == before.accused else 0
        # The keeper sees only a crash if the script's error has ended a thread of C++.
        is_abort = self._blame.is_abort and self._blame.failure.kind.blames_script
        is_late = view.finished and self._outcome.status > 0  # The keeper has exited before that failure.
        is_repeat = (is_abort or is_late) and before.restarts > 0 and self._blame.key == before.key
        return replace(
            before,
            starts=before.starts + 1,
            joined=before.joined or view.joined,
            restarts=before.restarts + 1,
            short_runs=1 if self._outcome.ran_s >= self._spec.healthy_after_s else before.short_runs + 1,
            # The keeper also counts the starts of earlier commands, after which the script may have changed.
            repeats=before.repeats + 1 if is_repeat else min(view.repeats, before.starts),
            key=self._blame.key,
            accused=accused,
            strikes=strikes + 1 if accused else 0,
        )

    def decide(self, uniform: float, *, is_stopped: bool) -> Decision:
        """Return the decision. `uniform` is a random number. A node that `is_stopped` must exit."""
        code, why = self._verdict(is_stopped)
        if code == 0 and self._before.joined and not (self._outcome.view.joined or is_stopped):
            return Decision(self._history, DECLINED, FINAL_EXIT)
        if code == 0 or (code == FINAL_EXIT and self._outcome.view.unsaved):
            return Decision(self._history, why, code)
        if is_stopped:
            return Decision(self._history, f"{why}; not restarted, because the launcher is stopping", code)
        end = self._give_up(code)
        decision = self._replace_host(code, why, is_last_chance=end is not None)
        if end is not None and (decision is None or self._is_spent):
            decision = decision or Decision(self._history, why)
            return decision._replace(code=end[0], why="; ".join(filter(None, (decision.why, end[1]))))
        if decision is not None:
            return decision
        delay_s = self._delay(uniform)
        limit = "" if self._limit < 0 else f" of {self._limit}"
        why += f"; restart {self._history.restarts}{limit} in {delay_s:.{2 if delay_s < 0.05 else 1}f} s"
        return Decision(self._history, why, delay_s=delay_s)

    def _verdict(self, is_stopped: bool) -> tuple[int, str]:
        """Return the code of this start, and say how it has ended.

        A group that leaves on request is done under `ftkit launch`, whereas a scheduler starts it again.
        """
        outcome = self._outcome
        code, why = outcome.verdict()
        if code in NO_RESTART and self._blame.failure.kind is Kind.LOST and self._spec.in_place:
            code = 1  # The code may concern only the lost host. Otherwise the next start repeats it.
        if self._spec.is_scheduled and (self._spec.nodes > 1 or code in (0, LEFT_EXIT, FINAL_EXIT)):
            return code, self._blame.cause if outcome.failed and why == outcome.cause else why
        code = shell_code(outcome.status)
        how = describe_code(outcome.status) if outcome.symptoms or not outcome.failed else outcome.cause
        after = f"after {outcome.ran_s:.1f} s"
        if code in (0, LEFT_EXIT) and outcome.view.unsaved:
            return 0, f"ended without a checkpoint of its last step {after}"
        if (code in (0, LEFT_EXIT) and is_stopped) or (code == 0 and outcome.view.asked):
            return 0, f"left gracefully {after}"
        if outcome.view.asked and self._blame.failure.kind is Kind.HANG:
            return 0, f"was told to leave while it hung, and was killed {after}"
        if code in STOP_CODES and is_stopped:
            return 0, f"stopped by {describe_code(128 - code)} as requested {after}"
        return code, f"{'ended well' if code == 0 and self._history.joined else how} {after}"

    @property
    def _is_spent(self) -> bool:
        return 0 <= self._spec.max_restarts < self._history.restarts

    @property
    def _limit(self) -> int:
        """The most restarts without progress. A kill, a lost host or an outage does not point to a bug."""
        is_own = self._outcome.status > 0 and self._blame.failure.kind not in (Kind.LOST, Kind.OUTSIDE)
        is_early = is_own and not self._history.joined
        return min(self._spec.max_restarts, EARLY_RESTARTS) if is_early else self._spec.max_restarts

    @property
    def _followed(self) -> list[int]:
        """The nodes that have got another host because of the failure that has now returned."""
        replacements = (
            replacement for replacement in self._history.replacements if replacement.key == self._blame.key
        )
        return [
            replacement.node
            for replacement in replacements
            if self._hosts[replacement.node].id != replacement.host_id
        ]

    def _give_up(self, code: int) -> tuple[int, str] | None:
        """Return the exit code and the reason, if a restart on the same hosts is pointless."""
        history = self._history
        view = self._outcome.view
        if code in NO_RESTART:
            return code, f"exit code {code} marks {NO_RESTART[code]}"
        if self._spec.max_restarts < 0:
            return None
        repeats = view.repeats if self._is_spent else history.repeats
        if repeats >= MOST_REPEATS and not (view.asked or self._outcome.stopped):
            return (
                FINAL_EXIT if self._spec.is_scheduled else code,
                f"the script has failed {repeats + 1} times in a row with the same exception, and got no "
                "further",
            )
        if self._blame.node in self._followed and view.joined and view.position == history.furthest:
            return FINAL_EXIT, (
                f"the same failure has returned at step {view.position[1]} with another host, so the data or "
                "the script has caused it"
            )
        if self._spec.max_restarts == 0:
            return code, "restarts are off (--max-restarts 0)" if self._spec.in_place else ""
        if self._is_spent:
            return (
                code,
                f"restarted {self._spec.max_restarts} times in a row without progress (--max-restarts)",
            )
        if history.restarts > self._limit:
            is_same = self._blame.failure.error and history.key == self._before.key
            return code, (
                f"not restarted, because its script has failed {history.restarts} times before it joined the "
                f"job{', again with the same exception' if is_same else ''} (see its output above)"
            )
        return None

    def _replace_host(self, code: int, why: str, *, is_last_chance: bool) -> Decision | None:
        """Return the decision to go on with another host, if that may help."""
        if len(self._hosts) == 1 or not self._spec.in_place or code == LEFT_EXIT:
            return None
        history = self._history
        if (node := self._blame.node) is not None and (evidence := self._evidence_against(node, code)):
            history = replace(self._with_replacement(node), retired_for=(*history.retired_for, history.key))
            return Decision(history, f"{why}; node {node} {evidence} and must be replaced", retired=node)
        is_due = (
            is_last_chance
            or max(history.restarts, history.strikes) >= MOST_STRIKES
            or history.restarts == self._spec.max_restarts
        )
        if is_due and self._outcome.has_spare and not self._is_spent and (suspects := self._suspects(code)):
            why += f"; a spare takes the place of node {suspects[0]}, whose host may be the cause"
            return Decision(self._with_replacement(suspects[0]), why, steps_aside=suspects[0])
        return None

    def _with_replacement(self, node: int) -> RestartHistory:
        replacement = Replacement(node, self._hosts[node].id, self._blame.key)
        return replace(self._history, strikes=0, replacements=(*self._history.replacements, replacement))

    def _newcomers(self) -> list[int]:
        """Return the nodes whose hosts have never trained, in a group that has trained before."""
        is_blocked = any(host.has_trained for host in self._hosts) and not self._outcome.view.trained
        return [node for node, host in enumerate(self._hosts) if is_blocked and not host.has_trained]

    def _evidence_against(self, node: int, code: int) -> str:
        """Say why the only node that has failed must be retired, or return an empty string."""
        if code == SICK_EXIT:
            return "has reported a broken device"
        if self._history.replacements or self._blame.key in self._history.retired_for:
            return ""
        if code == FINAL_EXIT:
            is_unfit = node in self._newcomers() and not self._is_spent
            return "cannot start where its predecessor has trained" if is_unfit else ""
        return f"has caused {MOST_STRIKES} failures in a row" if self._history.strikes >= MOST_STRIKES else ""

    def _suspects(self, code: int) -> list[int]:
        """Return the nodes whose hosts may have caused the failure, beginning with the most likely one."""
        view = self._outcome.view
        kind = self._blame.failure.kind
        replacements = self._history.replacements
        if kind is Kind.LOST or (code == FINAL_EXIT and view.trained):
            return []
        nodes = [] if self._followed or self._blame.node is None else [self._blame.node]
        # Several spares may lack the same mount. An error at the start says nothing about the data.
        if not self._followed or code == FINAL_EXIT or kind is Kind.OUTSIDE or not view.joined:
            nodes += self._newcomers()
        # A hang or a bad link shows on several nodes, and so does a directory that one host cannot see.
        may_be_mount = view.joined and self._blame.failure.error == ConfigError.__name__
        may_be_link = kind is Kind.CRASH and self._blame.is_abort
        is_hidden = kind in (Kind.HANG, Kind.HARDWARE, Kind.OUTSIDE) or may_be_mount or may_be_link
        if is_hidden and (self._blame.node is None or kind is Kind.HARDWARE):
            untried = {*range(len(self._hosts))} - {replacement.node for replacement in replacements}
            named = self._blame.failure.host if kind is Kind.HANG else None
            nodes += sorted(untried, key=lambda node: (self._hosts[node].name != named, node))
        return [
            node
            for node in nodes
            if all(replacement.host_id != self._hosts[node].id for replacement in replacements)
        ]

    def _delay(self, uniform: float) -> float:
        """Return the seconds until the restart, which only have to slow down a crash loop.

        A group that has trained without peers does not wait, because the whole job would stand still.
        """
        is_first = self._history.short_runs == 1 and self._history.joined
        is_whole_job = self._outcome.view.trained and not self._outcome.view.has_peers
        if self._spec.restarts_healthy_at_once and (is_first or is_whole_job):
            return 0.0
        return restart_delay(self._spec, self._history.short_runs, uniform)


def restart_delay(spec: LaunchSpec, restarts: int, uniform: float) -> float:
    """Return how many seconds to wait before restarting a replica group.

    `restarts` counts the restarts in a row, starting at 1. The delay doubles with each of them, up to a
    limit. `uniform` is a random number in [0, 1) that varies the delay.
    """
    # The exponent is capped: 2 ** 2000 would overflow for a group that never stops failing.
    base = min(spec.max_restart_delay_s, spec.restart_delay_s * 2.0 ** min(restarts - 1, 64))
    return base * (1.0 + JITTER * (2.0 * uniform - 1.0))
