"""Assign samples to replicas so that each sample is trained on once, even as replicas join and leave.

`loader.py` assigns the samples, and `cursor.py` holds the position in the data.
"""
