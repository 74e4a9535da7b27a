"""The directory that the switch puts on Python's path, so that `import torchft` finds ftkit first."""
