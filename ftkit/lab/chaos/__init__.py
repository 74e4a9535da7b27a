"""Inject random faults from a seed into a private job or into a job that is already running."""
