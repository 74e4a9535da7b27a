"""Compare the records of a check, with one module for each kind of run. These modules do no I/O."""
