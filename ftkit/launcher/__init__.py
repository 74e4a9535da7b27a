"""Run replica groups as local processes: start, restart, drain and stop them, and leave no process behind.

`loop.py` runs the processes for three policies: `supervisor.py` for `ftkit launch`, `runner.py` for `ftkit
run`, and `replicas.py` for `ftkit run` with restarts in place. For `ftkit run`, `placement.py` reads the
scheduler's variables, `links.py` connects a group's nodes, and `outcome.py` decides the exit code.
`standby.py` keeps standby processes, whose keepers `keeper/spawn.py` starts ahead of time.

`ftkit launch` sends etcd just one kind of request, a check that etcd is reachable. Everything else arrives
from the keepers through a named pipe (`status_pipe.py`), and `status.py` selects what to print. The same pipe
tells `ftkit run` that a group was asked to leave and has left.
"""
