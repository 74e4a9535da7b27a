"""Give a joining replica the structure that training has given to the models and optimizers of its peers.

A state dict holds values only. It cannot be loaded once the script has pruned a layer, resized a buffer or
added a parameter group, and it does not say which parameters are frozen. A source therefore sends a
description of the structure (`describe`), and the joiner changes its own objects to match (`restore`).
"""
