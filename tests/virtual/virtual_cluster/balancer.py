"""The calls of stub clients. Each goes to a random server, whatever its health, unless one is named.

Invariant: a call stays open for as long as its server answers pings, so a missing response is noticed.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import h2.exceptions
import trio
from chaos.stub_producers import KEEPALIVE_SECONDS

from liftbridge.client import StatusCode
from liftbridge.util.exception_groups import leaves
from virtual_cluster.cluster import Cluster
from virtual_cluster.network import PORTS, as_stream
from virtual_cluster.raw_rpc import METHODS, CallEndedError, RawCall
from virtual_cluster.world import world


def _is_unavailable(error: BaseException) -> bool:
    if isinstance(error, CallEndedError):
        return error.code in (StatusCode.UNAVAILABLE, StatusCode.UNAUTHENTICATED)
    # h2 refuses to send after the server has closed the call or the connection.
    return isinstance(
        error, ConnectionError | trio.TooSlowError | trio.BrokenResourceError | h2.exceptions.ProtocolError
    )


@asynccontextmanager
async def open_balanced_call(
    cluster: Cluster, method: str = "PublishBatches", *, server: str | None = None, token: str | None = None
) -> AsyncIterator[RawCall]:
    server = server or world.choices.choice(cluster.names)
    try:
        with trio.fail_after(KEEPALIVE_SECONDS):
            socket = await world.network.connect(PORTS[server])
        async with as_stream(socket) as stream, trio.open_nursery() as tasks:
            call = RawCall(stream, METHODS[method])
            call.begin(server, {"authorization": f"Bearer {token}"} if token else {})
            tasks.start_soon(call.keep_alive, KEEPALIVE_SECONDS)
            yield call
            tasks.cancel_scope.cancel()
    except Exception as error:
        causes = leaves(error)
        if not all(map(_is_unavailable, causes)):
            raise
        raise ConnectionError(f"{server}: {causes[0]!r}") from error
