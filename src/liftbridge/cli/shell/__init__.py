"""The commands `cheat`, `completion` and `context`."""
