"""Ask a replica to leave gracefully: it finishes its step, leaves the job and exits with code 0.

No step is lost, and the other replicas keep training. If this is the last replica that is training, the
command first waits for another replica to join.
"""

from ftkit.cli.control import add_arguments, run

__all__ = ["EXAMPLES", "add_arguments", "run"]

EXAMPLES = """\
examples:
  ftkit drain trainer-3 --job llm-7
  ftkit drain trainer-3 --wait --timeout 600      before its machine is switched off
  for i in 0 1 2; do ftkit drain trainer-$i --wait-back --timeout 600 || break; done    rolling restart
"""
