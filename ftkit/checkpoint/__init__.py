"""Write a training state to storage as a checkpoint, and read it back.

This package knows nothing about quorums or etcd. The runtime decides when to save and who writes which share.
"""
