"""Keep names from earlier releases working. Using such a name issues a `DeprecationWarning`.

Classes elsewhere in ftkit inherit from the small classes in this package. To avoid import cycles, those small
classes look up the rest of ftkit only when they are used.
"""

import warnings


def deprecated(what: str, advice: str, *, stacklevel: int = 3) -> None:
    """Issue a `DeprecationWarning` for `what`, with `advice` on what to do instead."""
    warnings.warn(f"{what} is deprecated: {advice}", DeprecationWarning, stacklevel=stacklevel)
