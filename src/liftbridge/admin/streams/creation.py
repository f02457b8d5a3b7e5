"""Tells a user where a new stream differs from what was asked for.

The server cannot warn of this, because clients also send a replication factor of 1 as their default.
"""

from __future__ import annotations

from contextlib import suppress

from liftbridge.admin.deferred import lc
from liftbridge.admin.formatting import plain


async def describe_raised_values(client: lc.Client, name: str, factor: int, min_isr: int | None) -> str:
    """Say what a new stream has more of than the given replication factor and minimum ISR, if anything."""
    raised = []
    with suppress(lc.LiftbridgeError):  # the stream exists now, even if the login may not describe it
        if factor == 1:
            replicas = len((await client.stream(name)).partitions[0].replicas)
            if replicas > factor:
                raised.append(f"{replicas} replicas instead of {factor}")
        if min_isr == 1:
            found = (await client.cluster.streams([name])).get(name)
            if found is not None and found.settings is not None and (found.settings.min_isr or 1) > 1:
                raised.append(f"a minimum ISR of {found.settings.min_isr} instead of 1")
    if not raised:
        return ""
    return (
        f"stream {plain(name)} has {' and '.join(raised)}, because of its durability "
        "`replicated`; to accept fewer copies, create the stream with `--durability standard`"
    )
