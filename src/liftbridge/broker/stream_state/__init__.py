"""What a stream consists of, for backups, copies and mirrors."""
