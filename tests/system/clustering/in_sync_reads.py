"""Reads from the replicas of a partition while its ISR changes."""

from __future__ import annotations

from calls import subscribe
from harness import Server
from servers import until


def wait_readable(server: Server, stream: str) -> None:
    """Wait until a server serves its own replica of partition 0.

    A follower refuses that until it has itself learned that it is in sync, which others may know earlier.
    """
    api = server.api()
    until(lambda: subscribe(api, stream, readISRReplica=True), alive=server.alive).cancel()
