"""The command `cluster`."""
