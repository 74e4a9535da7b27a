"""Keep names from earlier releases working. Using such a name issues a `DeprecationWarning`.

Classes elsewhere in ftkit inherit from the small classes in this package. To avoid import cycles, this
package refers to those other parts of ftkit only by name.
"""

import warnings


def deprecated(what: str, advice: str, *, stacklevel: int = 3) -> None:
    """Warn the caller of a deprecated function."""
    warnings.warn(f"{what} is deprecated: {advice}", DeprecationWarning, stacklevel=stacklevel)
