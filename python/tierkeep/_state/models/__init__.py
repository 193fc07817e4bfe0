"""Records how the libraries of a state's models would write them, for `tierkeep export`."""
