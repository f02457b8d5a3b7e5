"""Replication of partitions between servers, and the repair of damaged logs."""
