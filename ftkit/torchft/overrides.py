"""Refuse the methods of a program's subclasses that torchft would call, and that ftkit does not."""

from __future__ import annotations

from ftkit.errors import ConfigError

_IGNORED = (
    "%s overrides %s, which ftkit does not call as torchft does, because %s. Move that code into the "
    "training loop (docs/toolkit.md#programs-that-need-an-edit)"
)
_PRIVATE = (
    "_allreduce_bucketized _apply_pending_state_dict _async_quorum _average _comm_hook _create_pg "
    "_current_fragment _load_from_address _manager_state_dict _opts_hook _perform_sync _reconfigure_pg "
    "_rendezvous _restore_parameters _run_context _save_parameters _serve _step_post_hook _step_pre_hook "
    "_wait _wrap_work"
)
"""The private methods of torchft's classes that subclasses replace. ftkit calls none of them."""


def refuse_overrides(given: object, why: str, public: str | None = None) -> None:
    """Refuse the methods that the program has replaced in an object's class, or in the object itself.

    `public` lists the public methods that ftkit bypasses, by default all.
    """
    kinds = type(given).__mro__
    library = next(kind for kind in kinds if _is_library(kind))
    places = [*(vars(kind) for kind in kinds if not _is_library(kind)), getattr(given, "__dict__", {})]
    methods = {name for place in places for name, one in place.items() if _is_method(one)}

    def is_bypassed(name: str) -> bool:
        if name.startswith("_"):
            return name in _PRIVATE.split()
        return hasattr(library, name) if public is None else name in public.split()

    if names := sorted(filter(is_bypassed, methods)):
        raise ConfigError(_IGNORED % (type(given).__name__, ", ".join(names), why))


def _is_library(kind: type) -> bool:
    return kind.__module__.partition(".")[0] in ("ftkit", "transport", "torch", "builtins", "typing")


def _is_method(value: object) -> bool:
    return callable(value) or isinstance(value, classmethod)
