"""What a training state is made of: containers, paths, tensors, and their stored form."""
