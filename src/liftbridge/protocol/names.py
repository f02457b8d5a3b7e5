"""The names that client and server share: services, internal streams, cursors and headers.

Tests: tests/core/metadata/test_metadata_validation.py.
"""

from __future__ import annotations

import re

# The prefixes of the paths of gRPC methods.
API_SERVICE = "/proto.API/"
CLUSTER_SERVICE = "/liftbridge.cluster.Cluster/"
QUEUE_SERVICE = "/liftbridge.queue.Queue/"

# The user agent of the Python client, which a space and the version follow.
PYTHON_CLIENT = "liftbridge-python"
# The calls that read a partition. They differ only in how messages are encoded.
SUBSCRIBE_METHODS = ("Subscribe", "SubscribeBatches")
# The request headers with which a subscriber asks to be told of messages that it has missed, and a
# `PublishAsync` client of delays by quotas.
GAPS_HEADER = "liftbridge-gaps"
DELAYS_HEADER = "liftbridge-delays"
# The request header of `SetCursor` with the creation time, in ns, of the stream that the client was reading.
# Without it, the position applies to whichever stream has that name when the call arrives.
STREAM_CREATED_HEADER = "liftbridge-stream-created"
# The request header with the id of the server that the caller cannot reach.
UNREACHABLE = "liftbridge-unreachable"

# A valid stream name. `\w` matches Unicode letters and digits, not only ASCII.
STREAM_NAME = re.compile(r"(?:[\w.:@-]|%[0-9A-Fa-f]{2})+")
MAX_NAME_LENGTH = 249

ACTIVITY_STREAM = "__activity"
CURSORS_STREAM = "__cursors"
RESERVED_NAMES = frozenset({ACTIVITY_STREAM, CURSORS_STREAM})

# A stream's dead-letter stream has the same name plus this suffix.
DEAD_LETTER_SUFFIX = ".dead"
# The prefix of the headers that a dead letter has in addition to those of its job.
DEAD_LETTER_HEADER = "Liftbridge-Dead-"

# The Python and Go clients store the positions of consumer groups under ids with this prefix.
GROUP_CURSORS = "__group:"
# The position stored for a group that must start at the oldest message, whatever its members request. It is
# not -1, because that means that the group has no position.
FROM_OLDEST = -2
# A cursor with this prefix holds no offset. It holds the number of a stream's partitions for which a consumer
# group has a stored start position.
BEGUN_CURSORS = "__group-begun:"

# The header of a message by which a stream recognizes duplicates.
MESSAGE_ID_HEADER = "Nats-Msg-Id"
# The header of a tombstone that a leader appends for an expired message. It has the offset of that message.
EXPIRED_HEADER = "Liftbridge-Expired"
# The headers that the server adds to each delivered message. They repeat the fields of the same names.
ADDED_HEADERS = ("subject", "reply")


def is_condition_header(name: str) -> bool:
    """Return whether a header is a condition of a JetStream publisher.

    A condition is about one publish to one stream, so whoever publishes a stored message again leaves it out.
    """
    return name.startswith("Nats-Expected-")
