"""The `log` command, which works directly on log files and has its own exit statuses."""

INTACT, DAMAGED, UNUSABLE = 0, 1, 2
