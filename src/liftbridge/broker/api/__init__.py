"""The gRPC services of the server, for clients, queue workers and operators.

- `client_servicer.py` implements the client API. `publish_servicer.py` has its publish RPCs, and
  `metadata_responses.py` builds its responses about streams and brokers.
- `queue_servicer.py` implements the service for work queues.
- `cluster_servicer.py` implements the service for operators. It delegates to `admin.py` (elections and
  reassignment), `stream_admin.py`, `group_admin.py` and one module for each other area of administration.
- `service.py` starts the services. `server_health.py` collects the problems of all servers.
"""
