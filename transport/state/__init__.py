"""Convert a state to named tensors and bytes, and write received bytes into tensors, without sockets."""
