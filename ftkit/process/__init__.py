"""Change and read the trainer's process as a whole: its signal handlers, patches and exit code.

Nothing here knows a step or a quorum. `changes.py` limits each change to the manager that needs it, and
docs/internals/process.md lists the changes.
"""
