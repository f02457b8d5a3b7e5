"""The commands that publish and read messages: `publish`, `subscribe`, `get`, `explain` and `table`."""
