"""Run replica groups as local processes: start, restart, drain and stop them, and leave no process behind.

`loop.py` runs the processes for four policies: `supervisor.py` for `ftkit launch`, `runner.py` for `ftkit
run`, and for restarts in place `replicas.py` on one node and `across_nodes.py` on several. For `ftkit run`,
`placement.py` reads the scheduler's variables, `places.py` assigns node ranks if there are spare hosts,
`links.py` connects a group's nodes, and `outcome.py`, `blame.py` and `restarts.py` decide how a node exits.
`standby.py` keeps standby processes, whose keepers `keeper/spawn.py` starts ahead of time.

`ftkit launch` sends etcd just one kind of request, a check that etcd is reachable. Everything else arrives
from the keepers through a named pipe (`status_pipe.py`), and `status.py` selects what to print. The same pipe
tells `ftkit run` that a group was asked to leave and has left.
"""
