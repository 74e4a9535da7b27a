"""Keep names from earlier releases working. Each of them issues a `DeprecationWarning`."""
