"""Simulates a cluster: the real cores of consensus, metadata, replication and queues.

They run under a simplified server with a model of the log. `tests/virtual` runs the real server.
"""
