"""Subscriptions to partitions and to whole streams."""
