"""Remove a stuck or misbehaving replica group from the job immediately.

The group's current step is lost. To remove a healthy group, use `ftkit drain`.
"""

from ftkit.cli.control import add_arguments, run

__all__ = ["EXAMPLES", "add_arguments", "run"]

EXAMPLES = """\
examples:
  ftkit evict trainer-3 --job llm-7
"""
