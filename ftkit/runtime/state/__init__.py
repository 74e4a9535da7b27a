"""Collect, hash, compare and restore the training state of a rank, independently of quorums."""
