"""The server's internal streams, `__cursors` and `__activity`.

`creation.py` creates them, and `activity.py` publishes an event for each change of the metadata. The contents
of `__cursors` belong to `broker/cursors` and `broker/queues`.
"""
