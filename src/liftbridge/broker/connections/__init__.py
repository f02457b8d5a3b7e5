"""The connections of this server to NATS, and its port for clients and other servers.

- `service.py` has the services that open the connections.
- `port.py` listens on the port.
- `own_addresses.py` determines the addresses at which clients and other servers can reach the port.
"""
