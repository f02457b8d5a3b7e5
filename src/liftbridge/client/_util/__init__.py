"""Utilities for tasks and arguments."""
