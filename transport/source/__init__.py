"""Serve a state to other processes, and control which clients may read which bytes and for how long.

A source is a process that serves a state. A joiner is a process that fetches that state.
"""
