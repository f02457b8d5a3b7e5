"""The protocol cores: consensus, replication, cluster metadata and work queues.

They do no I/O. Time, randomness and messages are arguments, so the simulator (`liftbridge.sim`) runs the same
code as the server.
"""
