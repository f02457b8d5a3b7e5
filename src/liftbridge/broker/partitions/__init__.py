"""The replicas on this server: storing, publishing and delivering messages.

`service.py` creates the parts of this package, `replicas.py` starts and stops replicas as the metadata
changes, and `lifecycle.py` is the task of each replica. They use these packages, of which `leadership` and
`maintenance` have services of their own:

- `replica`: the state, the log and the roles of one replica.
- `nats`: how messages arrive from NATS, and how they are published there.
- `leadership`: how a leadership moves without a loss of messages.
- `reading`: subscriptions, and reads of keys.
- `maintenance`: retention, compaction, expiry, erasure and the scrub.

`broker/partition_health.py` defines why a partition may be unable to store messages or to be read.
"""
