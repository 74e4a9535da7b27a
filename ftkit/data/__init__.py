"""Assign samples to replicas so that each sample is trained on once, for any membership."""
