"""Prepare a script's objects, for `ftkit.prepare` (`prepare.py`) and for the adapters of the frameworks.

`prepared.py` prepares the objects of a script that keeps its own loop. `saving.py` protects the frameworks'
own checkpoints from crashes. `group.py` coordinates the ranks of one replica group.
"""
