"""The features that add work to a step through `ftkit.runtime.feature.Feature`.

Each file names its feature in its first line. The features that only check a job are in `runtime/checks/`.
"""
