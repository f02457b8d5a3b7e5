"""Helpers for creating and editing streams."""
