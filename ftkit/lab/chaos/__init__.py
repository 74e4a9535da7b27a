"""Inject random faults from a seed into a job that is already running."""
