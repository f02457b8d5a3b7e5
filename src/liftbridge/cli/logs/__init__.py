"""The `log` command, which works directly on log files and has its own exit statuses."""

INTACT = 0
DAMAGED = 1
UNUSABLE = 2
