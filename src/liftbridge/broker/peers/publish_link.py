"""The link on which a server sends published messages to another one, and gets their results.

Both ends exchange opaque frames (`native/wire/parts.pxi`). An empty frame is a heartbeat. The sender's
admission window bounds the queues of both ends, and `broker/publishing/pacing.py` keeps them short.

Tests: tests/virtual/test_virtual_forwarded_publishes.py.
"""

from __future__ import annotations

import math

from .link import PeerLink
from .model import PeerLinkKind


class PublishLink(PeerLink):
    """Either end of a publish link. Its user sets `handle`, and sends frames with `output.add_message`."""

    kind = PeerLinkKind.PUBLISH
    max_work = max_queued = math.inf
