"""Keep names from earlier releases working. Each of them issues a `DeprecationWarning`.

The main code inherits from the small classes here, so this package refers to the main code only by name.
"""

import warnings


def deprecated(what: str, advice: str, *, stacklevel: int = 3) -> None:
    """Warn the caller of a deprecated function."""
    warnings.warn(f"{what} is deprecated: {advice}", DeprecationWarning, stacklevel=stacklevel)
