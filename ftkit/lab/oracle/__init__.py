"""The history checker ("oracle"), which verifies ftkit's guarantees against the journals of a job."""
