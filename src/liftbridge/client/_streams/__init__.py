"""Checks and lookups for creating and identifying streams."""
