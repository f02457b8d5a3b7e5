"""Points out possible typing errors, because a grant can name a client or a stream that does not exist."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from liftbridge.admin.deferred import lc
from liftbridge.cli.common.output import CommandOutput


async def note_unknown_names(
    client: lc.Client, output: CommandOutput, name: str, streams: Iterable[str]
) -> None:
    """Print a note for each stream that does not exist, and for a client without a token."""
    exact = [stream for stream in dict.fromkeys(streams) if stream and not stream.endswith("*")]
    with suppress(
        lc.RpcError
    ):  # the command has done its work, even if these lists are denied or unavailable
        existing = (await client.metadata(exact)).streams if exact else {}
        for stream in exact:
            if stream not in existing:
                output.note(f"there is no stream {stream!r} yet; `liftbridge stream list` shows the streams")
        if all(token.client != name for token in (await client.cluster.access()).tokens):
            output.note(f"there is no token for {name!r} yet, so only a certificate can have that name")
