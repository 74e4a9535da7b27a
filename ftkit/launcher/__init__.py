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

Output that nobody reads stops nothing. The launcher holds 4 MiB per stream or log file, drops further output
once the reader has stalled for 5 s, and reports the loss. Without restarts in place or `--tee`, ranks write
to a terminal or a file themselves, so a paused terminal pauses them.

A deployment may replace the working directory. The next start uses the new one, and is repeated while the
script is missing. Keep `checkpoint_dir` outside that directory. If the deployment only switches a symbolic
link, restarts stay in the old directory while it exists.

`ftkit launch`, and `ftkit run` with restarts in place, limit each wait:

* The wait for the other nodes, or for a rank with a slow setup: `quorum_timeout` (1 h).
* The wait for the script's first step, while it does not wait for the job: `--setup-timeout` (6 h).
* The wait for the next step, or for a suspended rank: `progress_timeout`; it is off by default, and only
  peers then notice a hang.
* The wait for the exit of a rank after an uncaught exception: `timeout` (60 s); a shell script must `exec`
  Python.
* The wait for the exit of a script that has left the job: `--exit-timeout` (6 h); `progress_timeout`, if it
  is set and an exception has left `with manager:`.
* The wait for the exit after SIGTERM: `--grace` (30 s) under `launch`, and `--exit-timeout` under `run`.
"""
