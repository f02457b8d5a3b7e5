"""Code shared by all commands: the argument parser, connection flags, output and error handling."""
