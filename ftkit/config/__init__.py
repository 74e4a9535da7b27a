"""Define every setting once, and resolve it from arguments, environment variables and defaults."""

from ftkit.config.settings import (
    FIELDS,
    LAUNCH_NEWS,
    REPLICA_INDEX,
    Field,
    Settings,
    add_arguments,
    agent_store,
    argument,
    as_variables,
    child_environment,
    debugging,
    is_set,
    launch_news,
    lightning_seed,
    own_run,
    restart_count,
)

__all__ = [
    "FIELDS",
    "LAUNCH_NEWS",
    "REPLICA_INDEX",
    "Field",
    "Settings",
    "add_arguments",
    "agent_store",
    "argument",
    "as_variables",
    "child_environment",
    "debugging",
    "is_set",
    "launch_news",
    "lightning_seed",
    "own_run",
    "restart_count",
]
