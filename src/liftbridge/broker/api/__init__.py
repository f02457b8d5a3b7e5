"""The gRPC services of the server, which dispatch each RPC to the package of its feature.

`client_servicer.py` serves clients, `queue_servicer.py` workers, and `cluster_servicer.py` operators.
`service.py` creates the handlers, and starts and stops serving.
"""
