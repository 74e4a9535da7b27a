"""Run a training step: average the gradients, vote, and recover from a failure in between."""
