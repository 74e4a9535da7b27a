"""Assign samples to replicas so that each sample is trained on once, even as replicas join and leave.

`ftkit.DataLoader` (`loader.py`) assigns single samples, and `cursor.py` holds its position in the data.
`ftkit.prepare` and the adapters assign the whole batches of the user's loader (`batches.py`).

`sharding.py` runs the user's sampler for any rank, `indexed.py` loads batches by index, and `streamed.py`
reads iterable datasets. `accelerated.py` implements Accelerate's ways to split batches, `randomness.py`
replicates the states of random number generators, and `proxy.py` forwards attributes to the wrapped loader.
"""
