"""Simulates a whole cluster: consensus, metadata, replication, publishers and queue workers."""
