"""Process groups that can be aborted at any moment and formed again with different members."""
