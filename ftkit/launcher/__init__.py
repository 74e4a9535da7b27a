"""Run replica groups as local processes: start, restart, drain and stop them, and leave no process behind.

`ftkit launch` and every form of `ftkit run` share one state machine, `node.py`, and one loop that carries out
its effects, `supervision.py`. A group on one host is a group with one node. The commands differ only in their
`LaunchSpec`.

The machine takes its decisions from pure modules. `outcome.py` describes how a start has ended, `blame.py`
finds the failure that has caused the others, `restarts.py` has the restart rules, and `election.py` says when
a spare host claims a node rank.

The loop starts processes through `ranks.py`, reaches the group's other nodes through `links.py`, and reaches
etcd through `places.py` and `records.py`. The keepers report through a named pipe (`status_pipe.py`).
`status.py` and `summary.py` select what to print.
"""
