"""What `tierkeep run` and `tierkeep.attach` load into a script that does not use tierkeep."""
