"""Divide an evaluation among the replicas, so that each of them gets the results of all batches."""
