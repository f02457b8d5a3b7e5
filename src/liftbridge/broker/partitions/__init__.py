"""The replicas on this server: storing, publishing and delivering messages.

`service.py` creates the parts of this package, `replicas.py` starts and stops replicas as the metadata
changes, and `lifecycle.py` is the task of each replica. They use these packages, of which `leadership` and
`maintenance` have services of their own:

- `replica`: the state, the log and the roles of one replica.
- `intake`: how messages get from NATS into the log, and through a failover.
- `copies`: how committed messages are copied to NATS.
- `nats`: how gRPC calls publish through NATS.
- `leadership`: how a leadership moves without a loss of messages.
- `reading`: subscriptions, and reads of keys.
- `maintenance`: retention, compaction, expiry, erasure and the scrub.

`broker/partition_health.py` defines why a partition may be unable to store messages or to be read.
"""
