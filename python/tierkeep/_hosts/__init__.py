"""Code that the adapters for Accelerate and Transformers need."""
