"""Write checkpoints of the replicated state while training runs, and resume from them."""
