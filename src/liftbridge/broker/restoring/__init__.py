"""The server's side of backups: `handler.py` exports and restores what `stream_state` defines.

`state_stores.py` reaches the cursors, queues and erasures that belong to a stream.
"""
