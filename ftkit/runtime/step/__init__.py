"""Run a training step: average the gradients, vote, and recover from a failure in between.

* `training_step.py` runs the phases within a step. `core/vote.py` encodes its vote, `ballot.py` adds the
  features' numbers, and `groups/ballots.py` sends it. Apart from the data position and the digest, those
  numbers affect the commit only through `Feature.approves`.
* `norms.py` measures this rank's own gradients, and `size_check.py` holds back unexpected all-reduces.
* `drops.py` notices a script that drops all batches and never votes.
* `passes.py` records the step's forward and backward passes. No other code assigns its fields.
* `updates.py` lets several optimizers share one vote. The `on_commit` hooks run when all expected optimizers
  have stepped, or at the latest when the next step begins.
* `core/turns.py` tracks which optimizer is next in a loop with one backward pass per optimizer. After a
  failure, `core/iteration.py` brings all replicas back to the top of that loop.
* `core/questions.py` tracks the collectives between two steps, which `channel.py` offers to the script.
* `watchdog.py` notices timeouts, and replicas that wait at different places in a script. With
  `hangups.py` and `partitions.py`, it notices peers that have died or that the network no longer reaches.

The report of a death arrives in `TrainingStep.hear`, which calls `abort`. That wakes the salvager.

The ranks of a group exchange their status before each phase, and a failure on one rank counts for all.
Otherwise one rank could wait in the script's own collective while another waits for a quorum. They also agree
at the end of each backward pass (`TrainingStep._gate`), so a group with several ranks can salvage a step too.
"""
