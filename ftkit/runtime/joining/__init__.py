"""Bring a new replica close to the job's state while the members keep training.

`core/join_plan.py` chooses among these stages, and `core/role.py` says what a joiner may do meanwhile.

1. It copies a member's state (`copy_ahead.py`; `copy_source.py` has the member's side). The state machines
   only see its version change to `BROKEN`, which marks an incomplete state (invariant I5).
2. It rehearses one step alone (`rehearsal.py`).

The stages are features, and only save time. Correctness rests on the heal that follows them
(`quorum/healing.py`), which also serves members that have missed a step or have diverged. The heal may
leave the optimizer's large tensors to a late transfer during the joiner's first step (`stream.py`).
"""
