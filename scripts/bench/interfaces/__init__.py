"""The training scripts of `bench phases`. Each runs under torchrun, and also as it would be ported to ftkit."""
