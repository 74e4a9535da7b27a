"""List the release of torchtitan that runs with torch 2.13, and the further packages that it needs."""

PACKAGES = (
    *("torchtitan==0.3.0", "torchdata==0.11.0", "torch-checkpointing==0.1.1", "spmd-types==0.2.3"),
    *("tyro==1.0.17", "typeguard==4.7.0", "docstring-parser==0.18.0", "tensorboard==2.22.0"),
    *("absl-py==2.5.1", "einops==0.8.2", "pillow==13.0.0", "triton==3.7.1"),
)

NEWER_PACKAGES = (
    *("torchtitan==0.5.0", "torch-checkpointing==0.1.1", "spmd-types==0.3.1", "torch-remat==0.2.2"),
    *("grain==0.2.18", "array-record==0.10.0", "etils==1.15.0", "cloudpickle==3.1.3", "portpicker==1.6.0"),
    *("importlib-resources==7.1.0", "zipp==4.1.2", "tensorboard==2.22.0", "absl-py==2.5.1"),
    *("einops==0.8.2", "pillow==13.0.0", "triton==3.7.1"),
)
"""A release that is made for a newer torch. `tests/torchft/titan_engine_script.py` adds what 2.13 lacks."""
