"""The protocol cores: consensus, replication, cluster metadata and work queues.

They do no I/O. Time, randomness and messages are arguments, so a test can drive them one event at a time.
"""
