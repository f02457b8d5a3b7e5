"""Subscriptions to the partitions on this server."""
