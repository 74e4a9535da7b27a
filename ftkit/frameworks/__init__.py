"""Code that the adapters for Lightning, Fabric, Accelerate and transformers share.

`ftkit.DataLoader` assigns single samples to the replicas, but the adapters assign whole batches
(`batches.py`). If a replica dies in the last step of an epoch, the survivors repeat that step instead of
finishing it. Finishing it would skip the dead replica's batch, because the epoch has no later step that could
take that batch.

`sharding.py` runs the framework's sampler for any rank, `indexed.py` loads batches by index, and
`streamed.py` reads iterable datasets. `accelerated.py` implements Accelerate's ways to split batches,
`randomness.py` replicates the states of random number generators, and `proxy.py` forwards attribute access to
the wrapped loader. `saving.py` protects the frameworks' own checkpoints from crashes. `group.py` coordinates
the ranks of one replica group.
"""
