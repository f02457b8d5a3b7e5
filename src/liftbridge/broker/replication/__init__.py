"""Replication of partitions between brokers, and the repair of damaged logs."""
