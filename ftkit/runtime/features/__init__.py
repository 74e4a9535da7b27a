"""The small features that plug into the step through `ftkit.runtime.feature.Feature`.

* `batch_check.py` warns about duplicate batches. It adds eight numbers to each vote, which hold hashes of the
  model's inputs in the first four steps of a quorum.
* `arbiter.py` makes a member leave that keeps disagreeing with the others.
* `gradient_check.py` names the replica with bad gradients, and may refuse the step.
* `meter.py` exchanges the step times that `activity/timer.py` measures, and the goodput totals. All members
  thus see the same stragglers, and a joiner receives the totals.
* `hyperparameter_check.py` compares the optimizers' hyperparameters in every vote.
* `frozen_sums.py` compares a slice of the large frozen parameters in each vote.
* `restore_check.py` stops a job in its first steps if its state could not be restored.
* `final_check.py` compares the states when training ends.
* `unused_gradients.py` removes the zero gradients of sharded parameters that no replica has used.
* `rank_check.py` notices when the ranks of a group train separate models.
"""
