"""Average gradients and step optimizers: DDP, HSDP, mixed precision, clipping and gathering."""
