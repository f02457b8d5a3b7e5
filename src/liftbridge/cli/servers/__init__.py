"""The commands that run servers: `server` and `dev`."""
