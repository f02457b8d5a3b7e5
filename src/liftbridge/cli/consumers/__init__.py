"""The commands for consumer state: `group`, `cursor` and `queue`."""
