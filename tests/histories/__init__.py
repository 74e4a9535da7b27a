"""Search sequences of submissions for an experiment that trains another's model, or trains nothing.

`plan.py` generates the histories, plays one, and judges it. It plays in `pure.py`, which only asks the
decision functions, or in `real.py`, which starts processes.
"""
