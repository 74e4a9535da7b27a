"""A deterministic simulation of many members that use a fake etcd. `run.py` is the entry point."""
