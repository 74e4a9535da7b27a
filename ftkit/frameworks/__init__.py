"""Code that the adapters for Lightning, Fabric, Accelerate and transformers share.

`prepared.py` prepares the objects of a script that keeps its own loop. `saving.py` protects the frameworks'
own checkpoints from crashes. `group.py` coordinates the ranks of one replica group.
"""
