"""Replication of partitions: pure state machines for a leader and for a follower.

They do not send, store, wait, or read a clock. The broker passes received messages to a machine and does what
it returns. A machine serves one partition in one role and one leader epoch. A new epoch gets a new machine,
which inherits no knowledge.

The side of the follower:

1. The partition has a leader in a leader epoch: create a `Follower`. When the link to the leader opens, when
   the machine returns `Refetch`, and after a truncation, send the `FetchPosition` of `Follower.begin()`. It
   starts a session, and says where the log ends and in which epoch.
2. `Leader.handle_fetch()` answers with `Accepted`, and then the leader sends data of that session as far as
   the link has credit (`credit.Link`). Or it answers with `Diverging`, `BeginAt` or `Fenced`.
3. `Follower.receive()` returns what to do with a received message. After an append, call
   `Follower.appended()`.
4. When the log has grown or was synced, `Follower.progress()` returns a fetch position in the same session,
   or None if there is nothing new. `Follower.position()` always returns one, for each heartbeat of the link.

The side of the leader: write the start of the epoch to the log, then create a `Leader`. After own appends and
syncs, call `Leader.commit()`; `Leader.acks()` returns which acks may be sent. From time to time, and after
`handle_fetch()`, call `Leader.propose()`. The controller gets its `IsrChange` in an `AlterIsr` operation, and
`Leader.resolve()` gets the result. `Leader.metadata()` gets every change of the metadata, and returns whether
the machine still leads.

A broker takes a role only from metadata that contains its current registration. Having led before its restart
does not prove what its disk has kept.

Offsets: a *next* or *synced* offset is the one after the last record, as in the log. A *high watermark* and
an acked offset are those of the record itself, and -1 before the first.

Epochs: a leader epoch is an index in the metadata log, greater than 0. A log without any has epoch 0. A
broker epoch is the index of a registration. The broker of the follower numbers the sessions, and never uses a
number twice (`follower.sessions_of`).
"""
