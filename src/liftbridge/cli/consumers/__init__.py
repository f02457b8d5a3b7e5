"""The commands `group`, `cursor` and `queue`."""
