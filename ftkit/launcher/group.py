"""Decide when to start, stop, restart or abandon the ranks of one replica group.

This is a state machine without I/O: it receives events and returns actions. The caller passes in the time and
random numbers, and starts and stops the actual processes. An incarnation is one run of a group, from a start
to the next exit.

    waiting ── due ──> running ── a rank fails, or stop ──> ending ── last rank gone ──> waiting | over
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from enum import Enum, auto
from typing import TypeAlias

from ftkit.core.failures import MOST_REPEATS
from ftkit.errors import LEFT_EXIT, SICK_EXIT
from ftkit.keeper.processes import describe_code
from ftkit.launcher.outcome import NO_RESTART, describe_repeats
from ftkit.launcher.spec import LaunchSpec

RANKS_GRACE_S = 5.0
"""The seconds that the remaining ranks have to exit after one rank fails, before they are killed."""
EARLY_RESTARTS = 2
"""The maximum number of restarts for a replica group that fails before it has ever joined the job.

The limit is low because such an early failure usually means a bug in the script.
"""
JITTER = 0.25
"""The random variation of the delay before a restart, as a fraction of that delay.

With 0.25, a delay of 4 seconds becomes 3 to 5 seconds. Groups that failed together then do not restart
together.
"""


class Phase(Enum):
    """The lifecycle phase of a replica group."""

    WAITING = auto()
    RUNNING = auto()
    ENDING = auto()
    OVER = auto()


class Action(Enum):
    """An action that the supervisor applies to the group's ranks."""

    SPAWN = auto()
    """Start all ranks."""
    TERMINATE = auto()
    """Send SIGTERM to the ranks that are still running."""
    KILL = auto()


Effect: TypeAlias = "Action | str"
"""An action for the supervisor, or a message for the user."""


def shell_code(code: int) -> int:
    """Return an exit status as a shell reports it, which is 128 + n for signal n."""
    return 128 - code if code < 0 else code


class GroupMachine:
    """The lifecycle of one replica group across all of its restarts."""

    def __init__(self, spec: LaunchSpec, index: int, *, uniform: Callable[[], float], now: float) -> None:
        self.name = spec.replica_ids()[index]
        self.index = index
        self.phase = Phase.WAITING
        self.exit_code: int | None = None
        """The final exit code, set when the phase is OVER. As in a shell, signal n gives 128 + n."""
        self.kept_ranks = [*range(spec.num_ranks)]
        """The original rank numbers of the processes that the group still runs.

        The launcher can drop a rank when the group keeps failing. For example, `[0, 1, 3]` means that the
        group started with four ranks and has dropped rank 2.
        """
        self.joined = False
        """Whether the group's script has ever joined the job."""
        self.was_asked = False
        """Whether the group has left the job on request since its last start."""
        self.has_failed_to_save = False
        """Whether the group's final checkpoint could not be saved, so that its last step is lost."""
        self.is_stuck = False
        """Whether the last start has raised the same exception as the one before, and got no further."""
        self._repeats = -1
        """The number of such starts in a row, or -1 before the first failure."""
        self._spec = spec
        self._uniform = uniform
        self._restarts = 0
        """The number of consecutive restarts."""
        self.due: float | None = now
        """The time of the next scheduled start or kill, if there is one."""
        self._started = now
        self._alive: set[int] = set()
        self._failure: tuple[int, int] | None = None
        """The rank that failed first, and its exit code."""
        self._stopping = False

    def tick(self, now: float) -> list[Effect]:
        """Return the actions that are due at time `now`."""
        if self.due is None or now < self.due:
            return []
        self.due = None
        if self.phase is Phase.WAITING:
            self.phase, self._started, self._failure = Phase.RUNNING, now, None
            self._alive = set(range(len(self.kept_ranks)))
            return [Action.SPAWN]
        left = ", ".join(map(str, sorted(self._alive)))
        return [f"{self.name}: grace period over, killing rank {left}", Action.KILL]

    def stop(self, now: float, *, at_once: bool = False) -> list[Effect]:
        """Stop the group permanently, either immediately or after its grace period."""
        if self.phase is Phase.OVER:
            return []
        self._stopping = True
        if self.phase is Phase.WAITING:
            # Cancel the pending restart and keep the last exit code, which is 0 if the group never started.
            return self._over(self.last_code, "not restarted, because the launcher is stopping")
        if at_once:
            self.phase, self.due = Phase.ENDING, None
            return [Action.KILL]
        if self.phase is Phase.ENDING:  # SIGTERM was already sent. Keep the existing deadline.
            return []
        self.phase, self.due = Phase.ENDING, now + self._spec.grace_s
        return [Action.TERMINATE]

    def rank_exited(self, rank: int, code: int, now: float) -> list[Effect]:
        """Record that a rank has exited. `code` is negative if a signal killed the rank."""
        self._alive.discard(rank)
        effects: list[Effect] = []
        # An excluded rank makes the others fail, and their exits may be noticed first.
        if code == SICK_EXIT or (code != 0 and self._failure is None):
            self._failure = rank, code
            if self._alive and self.phase is Phase.RUNNING:
                self.phase, self.due = Phase.ENDING, now + min(RANKS_GRACE_S, self._spec.grace_s)
                text = f"{self.name}: rank {rank} failed ({describe_code(code)}), stopping the other ranks"
                effects = [text, Action.TERMINATE]
        return effects if self._alive else effects + self._all_gone(now)

    @property
    def last_code(self) -> int:
        """The exit status of the first rank that has failed since the group's last start, or else 0."""
        return 0 if self._failure is None else self._failure[1]

    def _all_gone(self, now: float) -> list[Effect]:
        """Decide whether and when to restart the group, now that all of its ranks have exited."""
        spec, code, ran_s = self._spec, self.last_code, now - self._started
        after = f"after {ran_s:.1f} s"
        if code == 0 and self.was_asked and spec.is_scheduled and not self._stopping:
            code = LEFT_EXIT  # A drained group returns, as it would if the scheduler restarted it.
        if code == 0 or (
            code == LEFT_EXIT and (self._stopping or (self.has_failed_to_save and not spec.is_scheduled))
        ):
            how = "ended well" if self.joined else describe_code(code)
            how = "left gracefully" if self._stopping or self.was_asked else how
            how = "ended without a checkpoint of its last step" if self.has_failed_to_save else how
            return self._over(0, f"{how} {after}")
        if self._stopping and code in (-signal.SIGTERM, 128 + signal.SIGTERM):
            # A rank that has no manager yet (it is still importing) dies from SIGTERM and loses nothing.
            return self._over(0, f"stopped by SIGTERM as requested {after}")
        ended = f"{describe_code(code)} {after}"
        restarts = 1 if ran_s >= spec.healthy_after_s else self._restarts + 1
        if self._stopping:
            return self._over(code, f"{ended}; not restarted, because the launcher is stopping")
        if code in NO_RESTART:
            return self._over(code, f"{ended}; exit code {code} marks {NO_RESTART[code]}")
        if spec.max_restarts == 0:
            return self._over(code, f"{ended}; restarts are off (--max-restarts 0)")
        if 0 <= spec.max_restarts < restarts:
            return self._over(
                code,
                f"{ended}; restarted {spec.max_restarts} times in a row without running for "
                f"{spec.healthy_after_s:g} s (see --max-restarts, --healthy-after)",
            )
        most = spec.max_restarts
        if not self.joined and code > 0 and most > EARLY_RESTARTS:
            most = EARLY_RESTARTS
        if restarts > most >= 0:
            return self._over(
                code,
                f"{ended}; not restarted, because its script has failed {restarts} times before it joined "
                "the job (see its output above)",
            )
        self._repeats = self._repeats + 1 if self.is_stuck else 0
        if self._repeats >= min(most, MOST_REPEATS) >= 0:
            return self._over(code, f"{ended}; not restarted, because {describe_repeats(self._repeats)}")
        self._restarts = restarts
        delay_s = restart_delay(spec, restarts, self._uniform())
        if spec.restarts_healthy_at_once and self.joined and restarts == 1:
            delay_s = 0.0  # The delay only has to slow down a crash loop.
        self.phase, self.due = Phase.WAITING, now + delay_s
        limit = "" if most < 0 else f" of {most}"
        digits = 2 if delay_s < 0.05 else 1
        text = f"{self.name}: {ended}; restart {restarts}{limit} in {delay_s:.{digits}f} s"
        if restarts > 1 and len(self.kept_ranks) > spec.least_ranks and self._failure is not None:
            lost = self.kept_ranks.pop(self._failure[0])
            text += f" without rank {lost}, with {len(self.kept_ranks)} left"
        return [text]

    def _over(self, code: int, text: str) -> list[Effect]:
        self.phase, self.due, self.exit_code = Phase.OVER, None, shell_code(code)
        return [f"{self.name}: {text}"]


def restart_delay(spec: LaunchSpec, restarts: int, uniform: float) -> float:
    """Return how many seconds to wait before restarting a replica group.

    `restarts` counts the restarts in a row, starting at 1. The delay doubles with each of them, up to a
    limit. `uniform` is a random number in [0, 1) that varies the delay.
    """
    # The exponent is capped: 2 ** 2000 would overflow for a group that never stops failing.
    base = min(spec.max_restart_delay_s, spec.restart_delay_s * 2.0 ** min(restarts - 1, 64))
    return base * (1.0 + JITTER * (2.0 * uniform - 1.0))
