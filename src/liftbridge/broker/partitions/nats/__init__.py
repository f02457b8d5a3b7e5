"""The traffic between partitions and NATS.

`ingest.py` receives messages and `publisher.py` sends them. `direct_paths.py` decides which messages reach
their leader without passing through NATS, `nats_copies.py` sends their copies, and `interest.py` drops those
that nobody would receive. `acks.py` sends acks, and `held_back.py` reports slow subscribers.
"""
