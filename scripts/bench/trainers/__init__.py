"""The scripts that the benchmarks launch. Each adds its system or its measurement to the loop in `base`."""
