"""What tierkeep knows about PyTorch's classes. Nothing here imports torch."""
