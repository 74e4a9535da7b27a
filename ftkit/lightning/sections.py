"""Run Lightning's validation and saving in a `Manager.section`, so they are not mistaken for a hang."""

from __future__ import annotations

from contextlib import ExitStack, nullcontext
from typing import Any

from ftkit.lightning.common import CommonStrategy
from ftkit.manager import Manager


class Sections(CommonStrategy):
    """The methods of the strategy that may take much longer than a step."""

    manager: Manager | None
    _validation: ExitStack | None = None

    def on_validation_start(self) -> None:
        """Enter `Manager.section("validation")`, so that a long validation is not mistaken for a hang."""
        super().on_validation_start()
        if self.manager is not None:
            self._validation = ExitStack()
            self._validation.enter_context(self.manager.section("validation"))

    def on_validation_end(self) -> None:
        """Leave the `Manager.section` that `on_validation_start` has entered."""
        super().on_validation_end()
        validation = self._validation
        self._validation = None
        if validation is not None:
            validation.close()

    def save_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        """Write a checkpoint inside `Manager.section("saving")`, so that it is not mistaken for a hang."""
        with nullcontext() if self.manager is None else self.manager.section("saving"):
            super().save_checkpoint(*args, **kwargs)
