"""Names and texts that the server and its clients both know. Importing them takes no time.

Tests: tests/metadata/test_metadata_validation.py.
"""

from __future__ import annotations

ACTIVITY_STREAM = "__activity"
CURSORS_STREAM = "__cursors"
RESERVED_NAMES = frozenset({ACTIVITY_STREAM, CURSORS_STREAM})

# The headers that the server adds to each message that it sends. The message has both as fields, too.
ADDED_HEADERS = ("subject", "reply")

# How the text of a status begins if another server leads. Clients of the original compare it, too.
LED_ELSEWHERE = "Server not partition leader"
