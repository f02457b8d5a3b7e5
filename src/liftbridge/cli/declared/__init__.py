"""The commands `apply` and `export`, which keep the state of a cluster in a file."""
