"""The demo: inject faults into a training job, measure each recovery, and check the result."""
