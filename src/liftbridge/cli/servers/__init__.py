"""The commands that run servers: `server`, `dev`, and the simulator `sim`."""
