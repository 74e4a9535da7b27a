"""The small features that plug into the step through `ftkit.runtime.feature.Feature`."""
