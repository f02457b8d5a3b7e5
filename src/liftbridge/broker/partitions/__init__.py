"""The replicas on this server: storing, publishing and delivering messages, and consumer groups.

- Life of a replica: `streams.py` starts and stops replicas, `lifecycle.py` is the task of each, and
  `partition.py` has its state. `role.py` and the `*_role.py` modules decide what it does with messages.
- Messages in: `ingest.py` receives them from NATS, and `direct_paths.py` decides which ones skip that trip.
- Messages out: `subscriptions.py`, `consumer_groups.py`, and `publisher.py` for NATS.
- Background work: `cleaner.py` (retention and compaction), `eraser.py` and `scrubber.py`.

`broker/partition_health.py` defines why a partition may be unable to store messages or to be read.
"""
