"""What the server answers to clients, operators and monitoring.

- `client_servicer.py` is the service of `liftbridge.client` and other clients. `metadata_responses.py` builds
  its answers about streams and brokers, and `publish_servicer.py` has its RPCs that publish.
- `cluster_servicer.py` is the service of `liftbridge cluster`. `admin.py` carries out changes, and
  `cluster_status.py` builds the status.
- `part.py` starts both. `server_health.py` collects the problems of all servers.
"""
