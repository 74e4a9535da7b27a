"""Follow the script through its loops over epochs, batches and steps, and undo the work that it repeats."""
