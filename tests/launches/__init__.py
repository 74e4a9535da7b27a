"""Generate launches of a group on two simulated hosts, and compare `ftkit run` with torchrun."""
