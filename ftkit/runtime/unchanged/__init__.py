"""Keep large tensors that training does not change, such as a frozen base model, out of every pause.

`survey.py` finds such tensors and offers them to joining replicas, and `copy_ahead.py` copies them on a
joining replica. `checksums.py` remembers their checksums for as long as `writes.py` shows that nothing has
written to their memory.
"""
