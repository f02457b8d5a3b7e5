"""The protocol cores: consensus, replication, cluster metadata and work queues.

They do no I/O. Time, randomness and messages are arguments, so both the server and the simulator
(`liftbridge.sim`), which has a simplified server of its own, can drive them.
"""
