"""Move a rank from one quorum to the next: connect to the members, heal, and leave.

`Quorums.advance` runs the phases between two steps. `connections.py` holds the sockets and the process group,
`comparison.py` compares the state, `healing.py` transfers it, `departure.py` leaves, and `mailbox.py` holds
the keeper's messages.

NCCL restricts how the communicators of one GPU may be used together (invariant H8, docs/gpus.md):

* With one rank per group, ftkit's communicators are the only ones on the GPU. The members check in a barrier
  that all of them can initialize the next communicator early. Each member then initializes it while training
  continues, but launches no kernel on it. Only then does its ballot say that it is ready for the next quorum
  (`Connections.meet_ahead`).
* With several ranks per group, ftkit postpones the new communicator and queues the step's all-reduces. The
  training thread creates it at the end of the backward pass, or earlier if the script calls an all-reduce
  through ftkit. That thread waits for the GPU to be idle, initializes the communicator, and launches the
  queued all-reduces (`TrainingStep.reduce`). If a heal uses NCCL, the communicator is created before the heal
  instead.
* An abort takes up to half a second, whereas gloo's takes milliseconds. `groups/exclusion.py` keeps it from
  overlapping with other NCCL calls.

A heal with `transport="pg"` has no checksums, so the members compare their digests in a later vote. Over
NCCL, the training thread waits and launches nothing. A source only sends and a joiner only receives, so the
messages cannot wait for each other in a cycle. If the transfer fails, both sides abort the communicator, and
the joiner fetches the rest over HTTP. The next all-reduce then fails, so the members form a new quorum.
"""
