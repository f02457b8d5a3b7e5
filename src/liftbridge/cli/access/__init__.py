"""The commands for connections and credentials: `context`, `token` and `nats-permissions`."""
