"""Names of the server's own streams, cursors and headers, in a module that is cheap to import.

Tests: tests/core/metadata/test_metadata_validation.py.
"""

from __future__ import annotations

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

# The headers that the server adds to each delivered message. They repeat the fields of the same names.
ADDED_HEADERS = ("subject", "reply")
