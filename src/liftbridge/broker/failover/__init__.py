"""Moves the work of this server to others while it is impaired or stuck, and when it stops.

The failover from a dead server does not pass through here. It begins when its session expires
(`cluster/health/sessions.py`).

- `service.py` polls this server's health, and lets a stuck server resign.
- `stepping_aside.py` finds out whether the server is impaired, and then transfers its leaderships.
- `other_servers.py` finds the servers that can take over.
- `shutdown.py` hands over the work of a stopping server.
"""
