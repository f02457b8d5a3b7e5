"""The traffic between partitions and NATS.

`ingest.py` receives messages and `publisher.py` sends them. `direct_paths.py` decides which messages reach
their leader without passing through NATS.
"""
