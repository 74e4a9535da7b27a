"""Remove a stuck or misbehaving replica from the job, and kill it if it does not leave in time.

A responsive replica leaves at its next step boundary, as with `ftkit drain`. A replica that has not left
after `lease_ttl` seconds is killed, and its current step is lost.
"""

from ftkit.cli.control import add_arguments, run

__all__ = ["EXAMPLES", "add_arguments", "run"]

EXAMPLES = """\
examples:
  ftkit evict trainer-3 --job llm-7
"""
