"""Reproduce on a joining replica the structural changes that peers made to their models and optimizers.

A state dict holds only values. It cannot be loaded once the script has pruned a layer, resized a buffer or
added a parameter group, and it does not say which parameters are frozen. The sending replica therefore
includes a description of the structure (`describe`), and the joining replica changes its own objects to match
(`restore`).
"""
