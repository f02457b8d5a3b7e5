"""The `stream` command and its actions."""
