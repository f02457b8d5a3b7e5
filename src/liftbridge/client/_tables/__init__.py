"""Streams as Arrow tables."""
