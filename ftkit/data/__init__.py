"""Assign samples to replicas so that each sample is trained on once, even as replicas join and leave."""
