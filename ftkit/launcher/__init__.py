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

**Output.** Training continues if nobody reads the launcher's output. The launcher buffers 4 MiB for each
stream or log file. Once the reader has stalled for 5 s, it drops further output, and reports that it has
done so. There is one exception: under `ftkit run` without restarts in place and without `--tee`, the ranks
write to a terminal or a file themselves, so a paused terminal pauses them.

**Deployments.** You may replace the working directory while the job runs, if `checkpoint_dir` is outside it.
The next start of a rank uses the new directory. If the script is missing at that moment, the launcher tries
again. If you only switch a symbolic link, restarts stay in the old directory for as long as that exists.

**Time limits.** `ftkit launch`, and `ftkit run` with restarts in place, limit how long they wait:

* They wait `quorum_timeout` (1 h) for the other nodes, and for a rank whose setup is slow.
* They wait `--setup-timeout` (6 h) for the script's first step. That limit does not apply while the script
  itself is waiting for the job.
* They wait `progress_timeout` for each further step, and for a suspended rank. That setting is off by
  default, so only the other replicas notice a hang.
* They wait `timeout` (60 s) for a rank to exit after an uncaught exception. If the rank is a shell script,
  this works only if it starts Python with `exec`.
* They wait `--exit-timeout` (6 h) for a script to exit after it has left the job. If an exception has ended
  its `with manager:` block and `progress_timeout` is set, that limit applies instead.
* After SIGTERM, `launch` waits `--grace` (30 s) for the ranks to exit, and `run` waits `--exit-timeout`.
"""
