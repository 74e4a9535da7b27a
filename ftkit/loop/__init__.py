"""Follow the script through its loops over epochs, batches and steps, and undo the work that it repeats.

`core/script.py` decides, and `driver.py` carries that out for any loader with the protocol of `source.py`.
`savepoint.py` copies and restores a state. `small_state.py`, `repeats.py` and `iterations.py` choose what
it covers.
"""
