"""Faults that can be injected into a job: into its processes, inside a step, into etcd or the network.

To add a fault to `ftkit chaos`, extend the table in `kinds.py`. A fault that only sends a signal needs no
other code.
"""
