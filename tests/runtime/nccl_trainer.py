"""Run trainer.py with its gradients sent over the fake NCCL."""

from __future__ import annotations

import os

import nccl_stand_in
import trainer

import ftkit

if __name__ == "__main__":
    nccl_stand_in.install()
    nccl_stand_in.device.kernel_s = float(os.environ["KERNEL_S"])
    with nccl_stand_in.a_gpu():
        group = ftkit.ProcessGroupNCCL(timeout_s=20, device="cpu")
    make = ftkit.Manager
    ftkit.Manager = lambda _, **callbacks: make(group, **callbacks)
    trainer.run(trainer.main)
    os._exit(0)  # the device's threads may still be in gloo
