"""Fetch a state: choose the sources, request the bytes and verify them.

A source is a process that serves a state. A joiner is a process that fetches that state.

A joiner fetches only the tensors that differ from its own (`present.py`), directly into its tensors, and
verifies a checksum for each chunk (`receive.py`). If a source dies, the other sources send its byte ranges. A
joiner that retries keeps the chunks that have already arrived. Joiners that fetch at the same time get
different parts from the sources, and pass verified chunks on to each other (`swarm.py`).
"""
