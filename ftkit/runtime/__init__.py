"""The trainer-side runtime: commit votes, state recovery, progress reports and their background threads.

`engine.py` creates and connects the parts. docs/internals/ gives the order of the subpackages, the threads
and the lock order. `address_monitor.py` follows changes of the address that `config/addresses.py` has chosen,
and `reporting.py` sets up JSON logs and OpenTelemetry.
"""
