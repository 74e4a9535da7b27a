"""The training scripts of `bench phases`. Each runs under torchrun, and also as a port to ftkit."""
