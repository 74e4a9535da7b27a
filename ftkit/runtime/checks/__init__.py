"""The features that only check a job. Each file names its check in its first line."""
