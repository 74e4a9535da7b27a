"""Run a rank's parts of a draw, in a job with a plan.

`running.py` has the loop of `ftkit.parts`. `traces.py` undoes what an extra part has changed, and `watch.py`
refuses a part whose effect could not be undone. `origins.py` and `variables.py` refuse what the script itself
carries from one part to another.
"""
