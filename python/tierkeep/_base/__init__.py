"""What all other folders use: settings, the wording of advice, and small shared types."""
