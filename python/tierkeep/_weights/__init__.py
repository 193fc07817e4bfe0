"""Model weights outside a run: `init_from`, weight files, and the Hugging Face Hub."""
