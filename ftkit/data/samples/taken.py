"""Show one rank's parts of a draw of single samples."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from ftkit.core.draw import Draw, Part, SampleRule, Taker, make_draw
from ftkit.core.place import Place, Span
from ftkit.errors import ConfigError


class Taken:
    """The draw at the place `start`, and the parts that the rank `me` takes from it."""

    def __init__(
        self, start: Place, ranks: Sequence[Taker], total: int | None, rule: SampleRule, me: Taker
    ) -> None:
        self._total = total
        self._rule = rule
        self._slot = ranks.index(me)
        self.draw = make_draw(start, ranks, total, rule)
        self.parts = _of_slots(self.draw, self._slot, 1)
        first = self._slot - self._slot % rule.together
        self.of_group = self.parts if rule.together == 1 else _of_slots(self.draw, first, rule.together)
        """The parts of the ranks that have one weight with this rank."""
        self.weight = sum(part.weight for part in self.of_group)

    @property
    def is_split(self) -> bool:
        """Whether several ranks split the batch of this replica."""
        return self._rule.together > 1

    @property
    def mine(self) -> list[Span]:
        """The positions on which this rank trains. At the end of the data, there may be none."""
        return spans_of(self.parts)

    def loss_scale(self, part: Part) -> float:
        """Return the factor for a part's mean loss with which all samples of the replica count equally."""
        return part.weight * self._rule.together / self.weight if self.weight else 1.0

    def parts_from(self, number: int) -> Iterator[Part]:
        """Yield this rank's parts from one on, and then those of the next draws if all steps commit."""
        yield from self.parts[number:]
        draw = self.draw
        while not draw.after.ended(self._total):
            draw = make_draw(draw.start.drawn(draw.after), draw.ranks, self._total, self._rule)
            yield from _of_slots(draw, self._slot, 1)


def _of_slots(draw: Draw, first: int, count: int) -> Sequence[Part]:
    each = len(draw.parts) // len(draw.ranks)
    return draw.parts[first * each : (first + count) * each]


def spans_of(parts: Sequence[Part]) -> list[Span]:
    """Return the positions on which these parts train."""
    return [span for part in parts if part.weight for span in part.position]


def least_of(batch_size: int) -> int:
    """Return the fewest samples of a part that has any. BatchNorm cannot train on a single one."""
    return 2 if batch_size > 2 else 1


def check_group_rank(group_rank: int, group_world_size: int) -> None:
    """Raise `ConfigError` if the rank lies outside its group, because it would then read wrong samples."""
    if not 0 <= group_rank < group_world_size:
        raise ConfigError(
            f"group_rank is {group_rank}, but must be at least 0 and less than group_world_size, which "
            f"is {group_world_size}"
        )
