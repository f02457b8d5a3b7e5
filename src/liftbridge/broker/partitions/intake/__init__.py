"""The intake: how a message gets from NATS into the log, and through a failover.

A *no-ack message* is one that no publisher will retry for this stream, such as a plain NATS message. It must
be stored once, or else be reported as missing. Every replica has one *intake* (`nats_intake.py`), which owns
its subscriptions. `core/replication/nats_intake.py` has its states, and `intake_events.py` applies the events
that can reach it in any of them. `intake_updates.py` brings it those that concern many partitions.

While the leader lives:

1. The leader subscribes to the partition's subjects (`subscribing.py`, `nats_subscriptions.py`). The replicas
   of a stream with `key_from_subject` share their subscriptions (`shared_subscriptions.py`).
2. One connection receives the messages of all partitions (`ingest.py`). It passes each to the partition's
   *sink* in `native/wire`, which stores, queues or refuses it, as `sink_director.py` has told it.
3. A publisher that has asked for an ack gets it after the commit (`acks.py`).
4. Once a no-ack message is stored, `standby_coordinator.py` makes the followers subscribe too. Such a
   *standby* (`listening.py`) holds each message in its *standby buffer* (`standby.py`) until its log has it.
   It is *complete* if it has every no-ack message that the log lacks (`core/replication/standby.py`).

When the leader changes:

5. The new leader subscribes and queues what arrives (`takeover.py`). It first stores the earlier messages,
   from its buffer, from that of another replica (`standby_recovery.py`), or from a previous leader that is
   alive (`held_messages.py`). `leader_intake.py` has the steps. A leader that was cut off from NATS recovers
   in the same way.
6. A period in which nobody was provably subscribed is a *gap*. `gaps.py` finds it, and records it in the
   metadata.

gRPC calls never wait long for any of this (`NatsIntake.let_pass`), so they work while NATS is down.
"""
