"""The commands that help with typing other commands: `cheat` and `completion`."""
