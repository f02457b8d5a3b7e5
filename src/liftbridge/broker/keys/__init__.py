"""Keyed streams, in which each key has one partition."""
