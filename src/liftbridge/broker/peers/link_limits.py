"""The limits and timeouts of links between brokers.

All times are in seconds and all sizes in bytes. docs/internals/replication.md explains them.
"""

from __future__ import annotations

KIB = 1024
MIB = 1024 * KIB

MAX_LINKS = 1024
"""Open links that other brokers have opened."""
MAX_HANDSHAKES = 256
"""Concurrent handshakes of brokers that are not authenticated yet."""
MAX_HANDSHAKES_PER_ADDRESS = 16
MAX_LOGGED = 256
"""Failed handshakes that are logged in half a minute."""
MAX_CONTROL_LINKS = 4
"""Control links that one broker may open. Another one closes the oldest."""
MAX_DIALED = 256
"""Brokers to which this one opens control links."""
MAX_HANDSHAKE_BYTES = 4 * KIB
HANDSHAKE_SECONDS = 3.0
"""The timeout of a handshake."""
CONNECT_SECONDS = 2.0
"""The timeout of one connection attempt, including TLS."""

HEARTBEAT_SECONDS = 0.4
"""The longest time without a message from this side."""
CLOCK_SECONDS = 0.3
"""The shortest interval between two clock values of a leader. It is less than HEARTBEAT_SECONDS, so each
heartbeat has one."""
PAUSE_SECONDS = 0.05
"""The pause after a link was lost. It doubles with each failed attempt, up to MAX_PAUSE_SECONDS."""
MAX_PAUSE_SECONDS = 1.0
LOOK_SECONDS = 0.1
"""How often a pause checks whether the address has changed."""
SEARCH_SECONDS = 0.5
"""How often this server looks for servers without a link. New servers connect by themselves."""
DEMAND_SECONDS = 30.0
"""How long this server keeps connecting to a broker for which it has a message, if it is not one of
`anybody`."""
REACH_SECONDS = 15.0
"""How often this server tests the address of a server that has opened all links itself."""
REACH_AGAIN_SECONDS = 1.0
"""The same for an unreachable server."""
LINK_WAIT_SECONDS = 1.0
"""How long a request waits for a link."""

MAX_PIECE = 64 * KIB
"""Longer messages are split, so that more urgent ones can be sent in between."""
MAX_RECORDS = 8 * KIB
"""The size of a message about many partitions. It is processed without a pause for other tasks."""
MAX_IN_TURN = 32 * KIB
"""The size of messages that are handled in the turn that has read them."""
RECORDS_AT_ONCE = 256
"""Partitions whose positions a follower sends at a time."""
MAX_RAFT_BYTES = 64 * MIB
"""The size of a Raft message, as in `raft.codec`."""
MAX_QUESTION_BYTES = 36 * MIB
"""The size of a request or an answer: the largest metadata entry and its envelope."""
MAX_KIND_BYTES = 64
MAX_UNANSWERED = 1024
"""Unanswered requests on one link, in each direction."""
QUEUE_BYTES = (1 * MIB, 8 * MIB, 16 * MIB, 4 * MIB)
"""Queued bytes of each priority on a control link. One message is always accepted."""

MIN_WINDOW = 64 * KIB
WINDOW = 8 * MIB
MAX_WINDOW = 256 * MIB
"""The initial credit of a follower in bytes."""
QUANTUM = 256 * KIB
"""Bytes that a partition may send before the next partition."""
MAX_IN_A_ROW = 64 * KIB
COST_OF_A_SEND = 1 * KIB
"""A leader that sends small batches lets other tasks run after MAX_IN_A_ROW bytes. Each send costs some
more."""
MAX_PAYLOAD_BYTES = 160 * MIB
"""The size of the batches in one `Data`. It exceeds the largest batch, because one batch is always sent."""
MAX_COME = 1 << 20
"""Queued messages of a leader."""
INLINE_BYTES = 16 * KIB
"""Batches up to this size are copied, so that they are sent with their description in one write."""
