"""Reproduce on a joining replica the structural changes that peers made to their models and optimizers.

A state dict holds only values. Loading it fails if the sender has pruned a layer, resized a buffer or added a
parameter group. It also does not say which parameters are frozen.

The sending replica therefore adds a description of the structure (`describe`). The joining replica changes
its own objects to match that description (`restore`). A resume first applies the script's edits to the
description in the checkpoint (`edits`).
"""
