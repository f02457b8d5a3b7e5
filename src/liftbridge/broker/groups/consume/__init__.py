"""The `Consume` call, in which this server acts as a member of a consumer group for its client.

`handler.py` admits calls, and `call.py` runs the member of one. `cluster_calls.py`
reaches the coordinator, the cursors and the logs. `leases.py` sends the heartbeats of all members whose
assignments do not change. `period.py` reports what a group that starts at a time lacks. `pauses.py`
has the partitions that the client has paused. `session.py` and `session_feed.py` adapt the call to a client
that buffers records and resumes its membership, as the Python client does.

A message reaches the client like this:

1. For each granted partition, `ConsumeCall._read` runs a `PartitionFeed` (`feed.py`), which subscribes
   through `SubscriptionHandler.read` (`subscriptions/handler.py`), here, in this zone or on the leader.
2. The feed gets a backlog in `read_local` or `read_remote`. Once it has caught up, each commit of a local
   partition (`native/replication/delivery.pxi`) calls its `send_at_once` (`native/replication/consume.pxi`).
3. The feed adds the records to the call's `ResponseQueue` (`responses.py`), which sends a numbered response.

The client's commit reaches the group's cursor like this:

1. `ResponseQueue.take_commits` advances the `Position` of each committed partition, and sets `advanced`.
2. That wakes `ConsumeCall._store_checkpoints`, which calls `ClusterCalls.store_positions` and then pauses for
   `CHECKPOINT_INTERVAL`, so the stored cursor lags behind the commits.
3. `CursorBatchRouter` (`cursors/batches.py`) takes the positions to `CursorStore.set_all` on their leaders.

Tests: tests/virtual/test_virtual_handovers.py, tests/virtual/test_virtual_slow_members.py,
tests/virtual/test_virtual_follower_reads.py, tests/system/fuzz/test_fuzz_consume.py.
"""
