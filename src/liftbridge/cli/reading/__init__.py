"""Commands that read messages: `subscribe`, `get`, `events`, `explain` and `table`."""
