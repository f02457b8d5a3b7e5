"""The limits and timeouts of links between servers.

All times are in seconds and all sizes in bytes. docs/reference/limits.md lists them.
"""

from __future__ import annotations

KIB = 1024
MIB = 1024 * KIB

MAX_LINKS = 1024
"""The maximum number of incoming links."""
MAX_HANDSHAKES = 256
"""The maximum number of concurrent handshakes, whose peers are not yet authenticated."""
MAX_HANDSHAKES_PER_ADDRESS = 16
MAX_LOGGED = 256
"""The maximum number of distinct handshake failures that are logged within 30 seconds."""
MAX_CONTROL_LINKS = 4
"""The maximum number of control links from one server. A further one replaces the oldest."""
MAX_DIALED = 256
"""The maximum number of servers to which this one opens control links."""
MAX_HANDSHAKE_BYTES = 4 * KIB
HANDSHAKE_SECONDS = 3.0
CONNECT_SECONDS = 2.0
"""The timeout of one connection attempt, including TLS."""

HEARTBEAT_INTERVAL = 0.4
"""A heartbeat is sent after this long without any other outgoing message."""
CLOCK_INTERVAL = 0.3
"""The minimum interval between the timestamps that a leader sends for its followers to echo. It is short
enough for each heartbeat to carry one."""
FIRST_RECONNECT_DELAY = 0.05
"""The first delay before reconnecting. It doubles with each failed attempt, up to MAX_RECONNECT_DELAY."""
MAX_RECONNECT_DELAY = 1.0
ADDRESS_POLL_INTERVAL = 0.1
"""How often to check for a changed address during the reconnect delay."""
PEER_POLL_INTERVAL = 0.5
"""How often to check for known servers to which there is no link. A new server opens its own links."""
DEMAND_SECONDS = 30.0
"""How long to keep connecting to a server that the address book does not list as a peer, counted from the
last attempt to send it a message."""
REACHABILITY_INTERVAL = 15.0
"""How often to test the advertised address of a server to which there is no outgoing link."""
REACHABILITY_RETRY_DELAY = 1.0
"""How often to retest an address that was unreachable, or that of a server without any link."""
LINK_WAIT_TIMEOUT = 1.0
"""How long a request to another server waits for a link to that server to open."""

MAX_PIECE = 64 * KIB
"""Control messages are split into pieces of this size, so that more urgent ones can be sent in between."""
MIN_BULK_BYTES = 8 * KIB
"""A smaller answer is sent like any other, even if its kind of request is bulk work."""
MAX_INLINE_WORK = 1024
"""How many batches or reports a link handles before other tasks run. A control message counts as several."""
MAX_RAFT_BYTES = 64 * MIB
"""The maximum size of a Raft message, as in `raft.codec`."""
MAX_REQUEST_BYTES = 36 * MIB
"""The maximum size of a request or response. The largest metadata entry and its envelope must fit."""
MAX_KIND_BYTES = 64
MAX_UNANSWERED = 1024
"""The maximum number of outstanding requests on one link, in each direction."""
QUEUE_BYTES = (1 * MIB, 8 * MIB, 16 * MIB, 8 * MIB, 0)
"""The size limit of a control link's queue for each priority. An empty queue always accepts one message."""

INITIAL_WINDOW = 256 * KIB
MAX_WINDOW = 64 * MIB
"""The first and the largest size of a link's window, which follows its rate and round trip."""
MIN_SPLIT_BYTES = 64 * KIB
"""A larger batch is sent in pieces if it would also occupy the link for more than about 12 ms."""
QUANTUM = 256 * KIB
"""The most bytes that one partition may send on a data link before it is the next partition's turn."""
MAX_PAYLOAD_BYTES = 160 * MIB
"""The maximum payload of one `ReplicationDataMessage` message. It must fit the largest batch."""
MAX_QUEUED_BYTES = MAX_PAYLOAD_BYTES + 64 * MIB
"""How much a data link queues for a server that keeps sending, but does not read."""
