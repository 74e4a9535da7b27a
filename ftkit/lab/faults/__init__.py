"""Faults that can be injected into a job: into its processes, inside a step, into etcd or the network."""
