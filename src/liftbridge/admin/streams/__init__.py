"""Collects and summarises the contents and the readers of streams."""
