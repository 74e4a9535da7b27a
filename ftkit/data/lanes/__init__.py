"""Divide a stream into lanes, which the live ranks own and a new owner can resume.

`dataset.py` has the user's declaration, and `table.py` the cursors and all decisions. `reader.py` reads one
lane, and `workers.py` runs a rank's readers. `source.py` connects them to the steps.
"""
