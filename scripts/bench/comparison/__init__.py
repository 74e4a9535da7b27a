"""The parts of `bench goodput`, which compares ftkit with torchft and torchrun under the same kills.

`systems.py` has the settings of each system. For a trace, `trace_systems.py` has them, `replay.py` runs the
nodes, and `losses.py` evaluates their logs. `model.py` calculates a trace from the costs in a replay.
"""
