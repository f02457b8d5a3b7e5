"""The `Consume` call, in which this server acts as a member of a consumer group for its client.

`handler.py` admits calls, and `call.py` drives the member (`protocol/group_member.py`) of one. Each of its
partitions has a `PartitionFeed` (`feed.py`), which passes records to the client's `ResponseQueue`
(`responses.py`). `cluster_calls.py` reaches the coordinator, the cursors and the logs.
`leases.py` sends the heartbeats of all members whose assignments do not change.

Tests: tests/virtual/test_virtual_handovers.py, tests/virtual/test_virtual_slow_members.py,
tests/virtual/test_virtual_follower_reads.py, tests/system/fuzz/test_fuzz_consume.py.
"""
