"""Observes the health of this server and of the others. `core/metadata/health.py` decides what follows.

- `monitor.py` observes this server's disk, NATS and lease, and reports whether it is ready.
- `heartbeats.py` keeps its session. In the controller, `sessions.py` fences the servers that are silent.
- `down_servers.py`, `clock_skew.py` and `nats_paths.py` report what this server sees of the others.
- `released_names.py` translates states and impairments for the status and the metrics.
"""
