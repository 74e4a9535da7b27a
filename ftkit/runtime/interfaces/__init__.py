"""Give the wrappers, the loaders and the adapters one interface each to the steps.

An interface offers operations and plain values, and hands out none of the runtime's lasting parts.
`ftkit.manager` has a function that returns each. Nothing here is public API.
"""
