"""The benchmarks, which `python -m scripts.bench NAME` runs in the root of a clone.

Each is a module whose function `measure` combines three shared parts:

* A workload (`workloads/`) builds a model, its optimizer, its batches and its loss.
* A trainer (`trainers/`) runs a workload with one system, such as ftkit or DDP, and logs each step.
* A job starts the trainers. `harness` does that with `ftkit launch`. `comparison.job` does it with each
  system's own launcher, on hosts that can be lost.

A benchmark reads the logged steps, or calls a method of the running trainers (`calls`).
"""
