"""Replication of partitions: pure state machines for a leader and for a follower.

The state machines do no I/O and read no clock. The server passes them the messages that it receives and
carries out the actions that they return. Each serves one partition in one role and one leader epoch. A new
epoch gets a new state machine, which inherits nothing from the previous one. Their base classes in
`native/replication` have the rules that run for each batch.

On the follower:

1. When the partition gets a leader, create a `FollowerStateMachine`. Send the `FetchPosition` returned by
   `begin()` when the link to the leader opens, after a `RestartSessionAction`, and after a truncation. It
   starts a fetch session and reports the end offset and last epoch of the log.
2. If the leader responds with `FetchAcceptedResponse`, it then sends data as long as the link has
   flow-control credit (`CreditScheduler`). Otherwise it responds with `LogDivergedResponse`,
   `LogStartAheadResponse` or `FetchFencedResponse`.
3. `receive()` returns what to do with a received message. After an append, call `on_appended()`.
4. When the log has grown or was synced, `changed_position()` returns a fetch position in the same session,
   or None if there is nothing new. `position()` returns one even if nothing has changed, for the link's
   heartbeats.

On the leader: write the start of the epoch to the log, then create a `LeaderStateMachine`. After each local
append or sync, call `commit()`; `acks()` returns which acks may be sent. Call `propose()` periodically and
after `handle_fetch()`, send its `IsrChange` to the controller in an `AlterIsrOperation`, and pass the result
to `resolve()`. Pass every metadata change to `apply_metadata()`, which returns whether this server
is still the leader.

A server takes a role only from metadata that contains its current registration. Having been the leader before
a restart does not prove that its disk still has the data.

Offsets: a *next* or *synced* offset is the one after the last record, as in the log. A *high watermark* and
an acked offset are those of the record itself, and -1 before the first.

Epochs: a leader epoch is an index in the metadata log, greater than 0; a log without batches has epoch 0. A
broker epoch is the index of the server's registration. The follower's server numbers the fetch sessions and
never reuses a number (`follower.sessions_of`).
"""
