"""Fail a script whose last saved model lacks steps that a later round has averaged.

Only the final round shows that a save was the last one and came too early. The script may also save again
after its `with` block, which an exception would prevent. The process therefore fails only at its exit.

A script may save in any way, so reading the model counts as a save. However, a save that has passed through
`torch.save` or safetensors is certain, and only another certain one makes up for it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from enum import Enum, auto
from typing import Any

import safetensors.torch
import torch

from ftkit.algorithms.gradients import local
from ftkit.errors import FINAL_EXIT
from ftkit.process.changes import Patch
from ftkit.process.exit_code import before_thread_pools_close, note_final_save, unsaved_code
from ftkit.runtime.checks.batch_check import UncopiedHook

logger = logging.getLogger(__name__)

_LACKS_STEPS = (
    "the weights that the script has read or saved in its last global_parameters() block lack the last steps "
    "of the job, because a round came later. Call sync() on all replicas before that block, or save "
    "after the `with` block of LocalSGD or DiLoCo"
)
_HEAD = 16
"""The number of leading elements by which a written tensor is recognized."""


class _Use(Enum):
    """What a script does with its model."""

    EVALUATE = auto()
    READ = auto()
    WRITE = auto()


class _SaveHook(UncopiedHook):
    """A pre-hook of `state_dict` that also reports when its module is pickled or copied."""

    def __init__(self, on_save: Callable[[], None]) -> None:
        super().__init__(lambda _: on_save())
        self._on_save = on_save

    def __reduce__(self) -> tuple[Any, ...]:
        self._on_save()
        return super().__reduce__()


def _watch_writers(opened: ExitStack, report: Callable[[object], None]) -> None:
    """Report each storage that `torch.save` or pickle writes, and each call of safetensors."""

    def wrap(original: Callable[..., object]) -> Callable[..., object]:
        def write(content: object, *args: object, **kwargs: object) -> object:
            report(content)
            return original(content, *args, **kwargs)

        return write

    Patch(torch.serialization, "location_tag", wrap).hold(opened)
    for name in ("serialize", "serialize_file"):
        Patch(safetensors.torch, name, wrap).hold(opened)


def _bytes_of(tensor: torch.Tensor) -> bytes:
    return bytes(tensor.contiguous().view(torch.uint8).tolist())


class LastSave:
    """The script's last save of its model, if no inner step has followed it."""

    def __init__(self, modules: Sequence[Any], weights: Sequence[torch.Tensor]) -> None:
        self._modules = modules
        self._weights = weights
        self._hooks = ExitStack()
        self._writers = ExitStack()
        self._block: set[_Use] | None = None
        """The uses that are being set aside."""
        self._saved: set[bytes] | None = None
        """The heads of the saved weights, or None if no save counts."""
        self._is_certain = self._is_outdated = self._is_read_again = False
        self._was_evaluated = self._may_be_best = False

    def note_step(self) -> None:
        """Record that training has gone on, so the last save was not meant to be the final one."""
        self._was_evaluated = False
        self._hooks.close()
        if self._saved is not None:
            self._forget()

    def note_round(self, *, is_requested: bool) -> None:
        """Record that a round has changed the global parameters. `is_requested` means by `sync()`."""
        if self._saved is not None and not self._is_outdated:
            self._is_outdated = True
            self._may_be_best &= is_requested
            self._watch_model(self._hooks)

    @contextmanager
    def set_aside(self) -> Iterator[set[_Use]]:
        """Collect the uses of the model in a block, instead of acting on them. They may be ftkit's own."""
        outer = self._block
        self._block = set()
        try:
            yield self._block
        finally:
            self._block = outer

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Record a block that reads the model as a save, unless it only runs forward passes."""
        with self.set_aside() as uses, ExitStack() as opened:
            self._watch_model(opened)
            _watch_writers(opened, self._note_write)
            yield
        if _Use.EVALUATE in uses:
            self._was_evaluated = True
            self._note(_Use.EVALUATE)
        if _Use.READ in uses or _Use.EVALUATE not in uses:
            self._note_save(is_certain=_Use.WRITE in uses)

    def end(self, *, is_writer: bool) -> None:
        """Make the writer exit with an error if the save lacks steps, unless the script saves again."""
        if is_writer and self._is_outdated:
            note_final_save(self._name, FINAL_EXIT)
            before_thread_pools_close(self._report)
        else:
            self.note_step()

    def _watch_model(self, opened: ExitStack) -> None:
        reads = _SaveHook(lambda: self._note(_Use.READ))
        evaluates = UncopiedHook(lambda _: self._note(_Use.EVALUATE))
        for module in self._modules:
            opened.enter_context(module.register_state_dict_pre_hook(reads))
            opened.enter_context(module.register_forward_pre_hook(evaluates))

    def _note(self, use: _Use) -> None:
        if self._block is not None:
            self._block.add(use)
        elif use is _Use.READ and self._is_certain:
            self._is_read_again = self._is_outdated
        elif self._is_outdated and (use is _Use.READ or self._may_be_best):
            self._forget()  # A script that evaluates both models may have good reason to keep the first.

    def _note_save(self, *, is_certain: bool) -> None:
        if self._is_certain and not is_certain:
            self._note(_Use.READ)
            return
        self._forget()
        self._saved = self._heads()
        self._is_certain = is_certain
        self._may_be_best = self._was_evaluated
        _watch_writers(self._writers, self._note_write)

    def _note_write(self, content: object) -> None:
        if self._block is not None:
            self._block.add(_Use.WRITE)
        elif self._is_outdated and self._is_new(content):
            self._forget()
        elif self._saved is not None:  # The script may write a copy that it has taken in its block.
            self._is_certain = True

    def _is_new(self, content: object) -> bool:
        """Return whether written data holds weights that the last save lacks."""
        if not isinstance(content, torch.UntypedStorage):  # safetensors passes only addresses.
            return self._is_read_again
        data = torch.empty(0, dtype=torch.uint8, device=content.device).set_(content)
        heads = self._heads().difference(self._saved or ())
        return _bytes_of(data[: max(map(len, heads), default=0)]).startswith(tuple(heads))

    def _heads(self) -> set[bytes]:
        """Return the first bytes of each weight, in the types in which a script may save it."""
        heads = [local(weight.detach()).flatten()[:_HEAD].cpu() for weight in self._weights]
        kinds = (torch.float32, torch.float16, torch.bfloat16)
        reals = [head.to(kind) for head in heads if head.is_floating_point() for kind in kinds]
        return {_bytes_of(head) for head in (*heads, *reals) if len(head)}

    def _forget(self) -> None:
        """Stop counting the last save. The hooks stay, because torch may be iterating over them."""
        self._saved = None
        self._is_certain = self._is_outdated = self._is_read_again = False
        self._writers.close()
        note_final_save(self._name, 0)

    @property
    def _name(self) -> str:
        return f"the model of {id(self)}"

    def _report(self) -> None:
        if self._is_outdated and unsaved_code():
            logger.error(_LACKS_STEPS)
