"""Avoid pausing training to copy or hash large tensors that never change, such as a frozen base model.

- `survey.py` finds such tensors on a training replica, and lets new replicas download them.
- `quorum/copy_ahead.py` downloads them on a new replica, before that replica joins.
- `checksums.py` caches their checksums.
- `writes.py` detects writes to their memory. A write makes the cached checksums invalid.
"""
