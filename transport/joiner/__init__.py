"""Fetch a state: choose the sources, request the bytes and verify them.

A source is a process that serves a state. A joiner is a process that fetches that state.
"""
