"""The commands that watch a running cluster: `top`, `events` and `console`."""
