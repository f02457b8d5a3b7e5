"""Observes the requests between the servers of a run, which has its own process."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from liftbridge.broker.requests import PeerRequest, RequestDeclinedError


def count_requests(declined: Collection[str] = ()) -> Counter[str]:
    """Count all further requests by name. Servers decline some of them, as an older release does."""
    counts: Counter[str] = Counter()
    handle = PeerRequest.handle

    async def counted(kind, handler, payload):
        counts[kind.name] += 1
        if kind.name in declined:
            raise RequestDeclinedError(f"this server has no handler for {kind.name!r}")
        return await handle(kind, handler, payload)

    PeerRequest.handle = counted
    return counts
