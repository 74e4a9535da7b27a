"""Give ftkit's manager torchft's arguments and methods."""

from __future__ import annotations

import logging
import threading
from collections.abc import Sequence
from datetime import timedelta
from typing import Any, ClassVar, TypeVar

import torch
import torch.distributed as dist
from torch.futures import Future

from ftkit import manager as ours
from ftkit.errors import ConfigError
from ftkit.groups.quantized import Quantize
from ftkit.manager import (
    allow_other_group,
    refusals_of,
    restricted,
    state_of,
    wait_for_group,
    wrapper_interface,
)
from ftkit.runtime.state.registry import Load, Save
from ftkit.runtime.step.collectives import Collective
from ftkit.torchft.arguments import NOT_NEEDED, ignored_variables, keywords, translate
from ftkit.torchft.groups import give_to, unwrapped
from ftkit.torchft.overrides import refuse_overrides
from ftkit.torchft.store import meet_at_store

logger = logging.getLogger(__name__)
T = TypeVar("T")

GROUPS = "parameter groups"
"""The name of the state that the switch's optimizer registers for itself."""

_NO_STATE = (
    "this replica had to receive its peers' state, but the script has registered none, so the replicas may "
    "now train different weights. Pass load_state_dict and state_dict to the Manager, or call "
    "register_state_dict_fn; torchtitan does so only if its checkpoints are enabled"
)
_JOINED_ANYWAY = (
    "a replica has joined in start_quorum(shrink_only=True), which torchft never allows. ftkit agrees on a "
    "join in the vote before it, so pass shrink_only one step earlier"
)

_OPERATIONS = {
    dist.ReduceOp.MAX: torch.maximum,
    dist.ReduceOp.MIN: torch.minimum,
    dist.ReduceOp.PRODUCT: torch.mul,
}


class Manager(ours.Manager):
    """A version of ftkit's manager that also accepts torchft's arguments."""

    _is_switched: ClassVar[bool] = False

    def __init__(self, *first: Any, **given: Any) -> None:
        """Translate renamed arguments, and log the arguments and variables that have no effect."""
        settings = translate(first, given, is_switched=self._is_switched)
        group = settings.get("pg")
        self._group = settings["pg"] = unwrapped(group)
        if self._group is not None:
            refuse_overrides(self._group, "its manager also sums with other collectives", "allreduce")
        if isinstance(settings.get("transport"), str):
            refuse_overrides(settings["transport"], "its manager has a transport of its own")
        refuse_overrides(self, "its manager is built differently", "")
        self._has_lent_group = False
        self._voters: Sequence[str] = ()
        with meet_at_store(settings) as address:
            super().__init__(**settings | address)
        refusals_of(self).follows_torchft = True
        allow_other_group(self)  # torchft scripts also pass NCCL to DiLoCo.
        self._timeout = timedelta(seconds=self.settings.timeout)  # torchtitan reads this.
        self._warned: set[str] = set()
        for name in NOT_NEEDED.keys() & given.keys():
            logger.info("the Manager argument %s is not needed: %s", name, NOT_NEEDED[name])
        if settings.get("max_retries", 0) is None:
            self._warn(
                f"max_retries=None does not lift the limit of {self.settings.max_retries} failed steps"
            )
        if getattr(settings.get("transport"), "timeout", None) is not None:
            logger.info("the timeout of checkpoint_transport is not needed: `heal_timeout` limits a heal")
        for message in ignored_variables(is_switched=self._is_switched):
            self._warn(message)
        give_to(self, group)
        self.on_heal(self._check_state)
        self.on_vote(self._confirm_group)
        self.on_abort(self._take_group_back)

    def _confirm_group(self) -> None:
        """Fail the step unless all collectives of the script have succeeded, whether or not it has waited."""
        if self._has_lent_group and self._group and not self.errored() and (error := self._group.settle()):
            self.report_error(error)
        self._take_group_back()

    def _take_group_back(self) -> None:
        self._has_lent_group = False

    def _check_state(self) -> None:
        if not self._has_state():
            self._warn(_NO_STATE)

    def _has_state(self) -> bool:
        """Return whether the script has registered any state for a joining replica."""
        return any(not name.startswith(("ftkit", GROUPS)) for name in state_of(self).names)

    def _warn(self, message: str) -> None:
        if message not in self._warned:
            self._warned.add(message)
            logger.warning(message)

    def allreduce(
        self,
        tensor: torch.Tensor,
        should_quantize: Quantize = False,
        reduce_op: Any = dist.ReduceOp.AVG,
        *,
        average: bool = True,
    ) -> Collective:
        """Reduce a tensor over the replicas, in place. MAX, MIN and PRODUCT block, and suit small tensors."""
        reduce_op = getattr(reduce_op, "op", reduce_op)  # torch's options wrap the constant.
        if reduce_op in (dist.ReduceOp.AVG, dist.ReduceOp.SUM):
            is_average = average and reduce_op == dist.ReduceOp.AVG
            return super().allreduce(tensor, should_quantize, average=is_average)
        if reduce_op not in _OPERATIONS or should_quantize:
            raise ConfigError(
                f"allreduce supports AVG and SUM, and unquantized MAX, MIN and PRODUCT, but got {reduce_op}"
            )
        return wrapper_interface(self).allreduce(
            tensor, None, average=False, operation=_OPERATIONS[reduce_op]
        )

    load_state_dict = keywords(ours.Manager.load_state_dict, state_dict="state")
    register_state_dict_fn = keywords(
        ours.Manager.register_state_dict_fn, key="name", load_state_dict="load", state_dict="save"
    )

    def allow_state_dict_read(self) -> None:
        """Do nothing, because ftkit calls `state_dict` only on the training thread, between two steps."""

    disallow_state_dict_read = allow_state_dict_read

    def wrap_future(self, fut: Future[T], default: T, timeout: timedelta | None = None) -> Future[T]:
        """Return a future of `fut`'s result. An error or a timeout fails the step, and gives `default`."""
        result: Future[T] = Future()
        first = threading.Lock()
        seconds = self.settings.timeout if timeout is None else timeout.total_seconds()

        def finish(*_: object) -> None:
            if not first.acquire(blocking=False):
                return
            timer.cancel()
            value = default
            try:
                if not fut.done():
                    raise TimeoutError(f"a future has not completed within {seconds:g} s")
                value = fut.wait()
            except Exception as error:
                self.report_error(error)
            result.set_result(value)

        timer = threading.Timer(seconds, finish)
        timer.daemon = True
        timer.start()
        fut.add_done_callback(finish)
        return result

    def start_quorum(
        self, allow_heal: bool = True, shrink_only: bool = False, timeout: timedelta | float | None = None
    ) -> int:
        """Begin a training step. `timeout` replaces `quorum_timeout` for this call.

        With `shrink_only`, or without `allow_heal`, no replica joins at the end of this step. The members
        agree on a join in the vote before it, so a replica that they have already admitted still joins now.
        """
        seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
        if not allow_heal:
            self._warn("with allow_heal=False no replica joins, but one that is behind still heals first")
        with restricted(self, seconds, admits=allow_heal and not shrink_only):
            step = self.start_step()
        if shrink_only and self._has_new_member():
            self._warn(_JOINED_ANYWAY)
        return step

    def _has_new_member(self) -> bool:
        """Return whether a replica has joined since this one began its last vote."""
        return bool(self._voters) and not set(self.members()).issubset(self._voters)

    def wait_quorum(self) -> None:
        """Wait until the manager's process group is ready, so that the script can use it in this step.

        If the group cannot form, the quorum fails, and the operations of the group raise GroupError. ftkit
        cannot redo the script's collectives, so from this call on, the loss of a peer fails the step.
        """
        if not self.lend_group():
            wait_for_group(self)

    def lend_group(self) -> bool:
        """Prepare the current step for the script's own collectives. Return False if no step is running."""
        steps = wrapper_interface(self)
        if not steps.in_step or state_of(self).beside_training:
            return False
        if not self._has_lent_group:
            self._has_lent_group = True
            steps.ask(lambda _: None, binds=True)
            wait_for_group(self)
        return True

    def should_commit(self, timeout: object = None) -> bool:
        """Agree with the other replicas on whether the step succeeded, and return True if it did.

        All replicas must wait equally long, so the manager's `timeout` applies instead of the argument.
        """
        if timeout is not None:
            self._warn("should_commit(timeout=...) has no effect; the manager's `timeout` limits the vote")
        self._voters = self.members() if self.quorum_id else ()
        return super().should_commit()

    def set_state_dict_fns(self, load_state_dict: Load, state_dict: Save) -> None:
        """Register two functions that copy state to a replica that joins.

        `state_dict` is called on a running replica. `load_state_dict` receives the result on the new one.
        """
        name = "set_state_dict_fns" if "user" in state_of(self).names else "user"
        self.register_state_dict_fn(name, load_state_dict, state_dict)

    def shutdown(self, wait: bool = True) -> None:
        """Leave the job gracefully. The call always waits for that, so that the peers lose no step."""
        super().shutdown()
