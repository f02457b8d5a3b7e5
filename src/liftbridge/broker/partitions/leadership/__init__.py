"""Changes of a partition's leader, during which no plain NATS message may be lost.

Followers subscribe to NATS in advance (`standby_coordinator.py`), and a new leader first stores the messages
that it has received that way (`takeover.py`). `leadership_transfer.py` carries out planned changes.

A *no-ack message* is one that no publisher will retry for this stream. A *listener* is a follower that
subscribes for such messages, and its *standby* is the buffer that holds them. A standby is *complete* if it
has every no-ack message that the replica's log lacks. `core/replication/standby.py` has the rules.
"""
