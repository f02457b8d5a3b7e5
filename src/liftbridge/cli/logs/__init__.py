"""The command `log`, which works on log files."""
