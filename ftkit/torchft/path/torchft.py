"""Stand in for the package torchft. This module replaces itself in `sys.modules`."""

from ftkit.torchft.switch import replace_torchft

if __name__ == "torchft":
    replace_torchft()
