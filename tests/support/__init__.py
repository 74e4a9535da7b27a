"""The code that several tests share."""
