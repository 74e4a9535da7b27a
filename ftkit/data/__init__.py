"""Assign samples to replicas so that each sample is trained on once, whatever the membership."""
