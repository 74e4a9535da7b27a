"""What the benchmarks train. A workload does not know which system trains it."""
