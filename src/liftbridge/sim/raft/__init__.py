"""Simulates the Raft core alone."""
