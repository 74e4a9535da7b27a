"""Convert a state to named tensors and bytes, and write received bytes back into tensors.

This package does no networking.
"""
