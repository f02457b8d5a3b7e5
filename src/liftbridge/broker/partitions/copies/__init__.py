"""Copies to NATS what gRPC clients have published, by reading the committed log.

Each partition has a position, `ReplicaLog.copied`, below which NATS is owed nothing. The leader moves it,
its followers learn it with the high watermark, and every replica keeps it in the manifest. A slow or absent
NATS therefore delays the copies and nothing else. Whatever lies beyond the position is sent again after a
lost connection, a restart or a failover.

| module | job |
|---|---|
| `reader.py` | the position of one partition, and the reads that turn its records into NATS commands |
| `copier.py` | lets the partitions take turns at sending |
| `rounds.py` | has NATS confirm what they have sent, and sizes the window |
| `interest.py` | moves the position without reading, while nobody listens |
| `recorders.py` | holds the position back until the other streams on the subject have stored the copies |
| `report.py` | the lag and the losses, for the status and the metrics |

Tests: tests/virtual/test_virtual_copies.py, tests/system/server/test_server_nats_copies.py.
"""
