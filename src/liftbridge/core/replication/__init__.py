"""Replication of partitions: pure state machines for a leader and for a follower.

The state machines do no I/O and read no clock. The broker passes them the messages that it receives and
carries out the actions that they return. Each serves one partition in one role and one leader epoch. A new
epoch gets a new state machine, which inherits nothing from the previous one.

On the follower:

1. The partition has a leader in a leader epoch: create a `FollowerStateMachine`. When the link to the leader
opens, when    the machine returns `RestartSessionAction`, and after a truncation, send the `FetchPosition` of
   `FollowerStateMachine.begin()`. It starts a fetch session and reports the end offset and last epoch of the
   log.
2. `Leader.handle_fetch()` responds with `FetchAcceptedResponse`, after which the leader sends data as long as
the    link has flow-control credit (`credit.CreditScheduler`). Otherwise it responds with
`LogDivergedResponse`,    `LogStartAheadResponse` or `FetchFencedResponse`.
3. `FollowerStateMachine.receive()` returns what to do with a received message. After an append, call
   `FollowerStateMachine.appended()`.
4. When the log has grown or was synced, `FollowerStateMachine.progress()` returns a fetch position in the
same session,    or None if there is nothing new. `FollowerStateMachine.position()` always returns one, for
each heartbeat    of the link.

On the leader: write the start of the epoch to the log, then create a `Leader`. After each local append or
sync, call `Leader.commit()`; `Leader.acks()` returns which acks may be sent. Call `Leader.propose()`
periodically and after `handle_fetch()`, send its `IsrChange` to the controller in an `AlterIsrOperation`
operation, and pass the result to `Leader.resolve()`. Pass every metadata change to `Leader.metadata()`, which
returns whether this broker is still the leader.

A broker takes a role only from metadata that contains its current registration. Having been the leader before
a restart does not prove that its disk still has the data.

Offsets: a *next* or *synced* offset is the one after the last record, as in the log. A *high watermark* and
an acked offset are those of the record itself, and -1 before the first.

Epochs: a leader epoch is an index in the metadata log, greater than 0; a log without batches has epoch 0. A
broker epoch is the index of the broker's registration. The follower's broker numbers the fetch sessions and
never reuses a number (`follower.sessions_of`).
"""
