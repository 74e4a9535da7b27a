"""Let a restarted replica skip the calls of `Trainer.fit` that its peers have already finished.

A restarted replica runs its script from the beginning, and the script may read the results of each fit. The
peers therefore publish the results of their finished fits: the metrics, the path of the best checkpoint and
the number of steps.
"""

from __future__ import annotations

import logging
from base64 import b85decode, b85encode
from collections.abc import Callable
from typing import Any

from ftkit.errors import ConfigError, Overtaken
from ftkit.runtime.state.values import deserialize, serialize

logger = logging.getLogger(__name__)

fits: list[Any] = []
"""The results of each fit of this process."""

_NAME = "lightning_fits"
_MOST_BYTES = 100_000
"""The maximum size of the encoded results of earlier fits.

Each replica stores these results in etcd for the others to read. Larger results are not stored.
"""
_NO_RESULTS = (
    "this replica has restarted after a fit, whose metrics and best checkpoint the peers have not published, "
    f"for example because they exceed {_MOST_BYTES} bytes. Log fewer metrics, or run each fit in its own job"
)


def ended() -> dict[str, str]:
    """Encode the results of the fits that this process has finished, for its later managers' `user_data`.

    A restarted replica reads these results instead of running those fits again.
    """
    text = b85encode(serialize(fits)).decode()
    return {_NAME: text} if fits and len(text) < _MOST_BYTES else {}


class SkippingLauncher:
    """A Lightning launcher that skips a `fit` if the other replicas have already finished it."""

    is_interactive_compatible = True

    def __init__(self, load: Callable[[Any], None], stop: type[Exception]) -> None:
        """Store the arguments.

        `load` is called with the results of a fit that is skipped. `stop` is the exception that ends a fit.
        """
        self._load = load
        self._stop = stop

    def launch(self, function: Callable[..., Any], *args: Any, trainer: Any = None, **kwargs: Any) -> Any:
        """Call `function`, which runs a Trainer method such as `fit`.

        After a restart, the other replicas may already have finished this fit. The fit is then skipped, and
        their results are loaded.
        """
        try:
            return function(*args, **kwargs)
        except Overtaken as error:
            logger.warning(
                "skipping fit() call %d of the script, because the peers have already finished it",
                len(fits) + 1,
            )
            text = error.user_data.get(_NAME)
            theirs = [] if text is None else deserialize(b85decode(text))
            if len(theirs) <= len(fits):
                raise ConfigError(_NO_RESULTS) from error
            fits.append(theirs[len(fits)])
            self._load(fits[-1])
            raise self._stop from error

    def kill(self, signum: int) -> None:
        """Do nothing, because this launcher starts no processes."""
