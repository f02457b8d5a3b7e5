"""Subscriptions to the partitions on this server.

`handler.py` serves them, `heartbeats.py` shows their clients that the server is alive, and `registry.py`
lists them for operators. If a subscription names a consumer group, `group_fencing.py` makes it the only one
of that group, and `group_losses.py` counts the removed messages that it passes.
"""
