"""Load the batch at a position of an epoch, by index (`indexed.py`) or in order (`streamed.py`).

`ranks.py` and `order.py` run the user's samplers, and `prefetch.py` loads batches ahead of their step.
"""
