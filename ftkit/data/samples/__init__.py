"""`ftkit.DataLoader`, which assigns single samples of a dataset, and not the batches of a user's loader."""
