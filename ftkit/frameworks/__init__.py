"""Code that the adapters for Lightning, Fabric, Accelerate and transformers share."""
