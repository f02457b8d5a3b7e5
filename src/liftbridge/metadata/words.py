"""Names of the server's own streams and headers. Importing them takes no time.

Tests: tests/metadata/test_metadata_validation.py.
"""

from __future__ import annotations

ACTIVITY_STREAM = "__activity"
CURSORS_STREAM = "__cursors"
RESERVED_NAMES = frozenset({ACTIVITY_STREAM, CURSORS_STREAM})

# The headers that the server adds to each message that it sends. The message has both as fields, too.
ADDED_HEADERS = ("subject", "reply")
