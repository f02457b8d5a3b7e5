"""The command `publish`, and its input formats."""
