"""Tell where this replica stands in its quorum. Nothing here changes the step."""

from __future__ import annotations

from ftkit.core.role import Role
from ftkit.errors import FtkitError, GroupError
from ftkit.runtime.step.training_step import TrainingStep


class Standing:
    """This replica's place among the members, as the script sees it."""

    def __init__(self, step: TrainingStep) -> None:
        self._step = step

    @property
    def quorum_id(self) -> int:
        """The number that identifies the current set of replicas (the quorum). It is 0 before joining."""
        quorum = self._step.quorums.quorum
        return 0 if quorum is None else quorum.id

    def errored(self) -> Exception | None:
        """Return the first error of the current step, or None."""
        if self._step.rank.role is Role.REHEARSING or not (
            self._step.rank.error or self._step.collectives.failed
        ):
            return None
        return self._step.quorums.error or GroupError("the step is lost")

    def need_quorum(self) -> None:
        """Raise an error if the job has not been joined yet."""
        if self._step.quorums.quorum is None:
            how = (
                "enter the context of LocalSGD or DiLoCo"
                if self._step.in_background
                else "call manager.join()"
            )
            raise FtkitError(f"this replica has not joined the job, so its peers are unknown: {how} first")

    def members(self) -> tuple[str, ...]:
        """Return the ids of the replica groups that take part in the current step, in rank order."""
        self.need_quorum()
        return self._step.quorums.members()

    def user_data(self) -> dict[str, dict[str, str]]:
        """Return the `user_data` of each member by its name. A replica that rehearses knows none."""
        self.need_quorum()
        offer = self._step.quorums.offers.get(self.quorum_id)
        if offer is None:
            return {}
        return {name: dict(offer.records[name].user_data) for name in self.members()}

    def participating_rank(self) -> int:
        """Return this replica group's rank in the current step.

        A replica that rehearses gets the last rank, so that it does not log or save.
        """
        self.need_quorum()
        plan = self._step.rank.plan
        if plan is None:
            return max(self._step.num_replicas() - 1, 1)
        return plan.replica_rank

    def place(self) -> tuple[int, int]:
        """Return the index of this rank's copy of the model in the current step, and the number of copies."""
        copies = self._step.quorums.connections.copies
        index = self.participating_rank() * copies + self._step.quorums.settings.group_rank % copies
        return index, self._step.num_copies()

    def is_left_out(self, *, on_all_ranks: bool = False) -> bool:
        """Return whether the peers have continued without this replica group.

        That happens while a group is suspended, is cut off from the network, or rehearses. The group's state,
        or the script's epoch, is then out of date. The group heals before its next step.

        Several ranks learn of an exclusion at different times. With `on_all_ranks`, the answer holds only
        what they all know, so it may decide about a collective. `Survivors.ask` then finds the exclusion.
        """
        if not self._step.rank.role.may_decide:
            return True
        if on_all_ranks and self._step.quorums.settings.group_world_size > 1:
            return False
        if self.quorum_id:
            self._step.quorums.mailbox.catch_up()
        return self._step.rank.left_out
