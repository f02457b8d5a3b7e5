"""Sends heartbeats to the subscriptions that ask for them (`protocol/heartbeats.py`).

They have a task of their own, so they continue while the subscription waits for the disk or for its quota.

Invariant: a heartbeat never waits. If the call has no room for it, the client has yet to read other data.

Tests: tests/client/connections/test_client_silence.py.
"""

from __future__ import annotations

from functools import partial

import trio

from liftbridge.broker.forwarding.callers import metadata_value
from liftbridge.broker.periodic import next_check
from liftbridge.net.rpc import Metadata, RpcRequest, rpc_error
from liftbridge.protocol.grpc_messages import message_frame
from liftbridge.protocol.heartbeats import HEARTBEAT, HEARTBEAT_HEADER, heartbeat_header, heartbeat_interval
from liftbridge.protocol.reasons import Reason
from liftbridge.util.containment import run_contained

_FRAME = message_frame(HEARTBEAT)


class SubscriptionHeartbeats:
    """The heartbeats of one subscription, which are sent during a `with` block by a task in `tasks`.

    Raises RpcFailedError if the request has an invalid interval.

    Attributes:
        confirmation: the response metadata that promises them. It is empty if the client has not asked.
    """

    __slots__ = ("_interval", "_request", "_scope", "_tasks", "confirmation")

    def __init__(self, request: RpcRequest, tasks: trio.Nursery) -> None:
        self._request = request
        self._tasks = tasks
        self._scope: trio.CancelScope | None = None
        self.confirmation: Metadata = ()
        header = metadata_value(request.context, HEARTBEAT_HEADER)
        self._interval = heartbeat_interval(header)
        if self._interval is not None:
            self.confirmation = ((HEARTBEAT_HEADER, heartbeat_header(self._interval)),)
        elif header is not None:
            text = f"the metadata {HEARTBEAT_HEADER} needs a number of milliseconds, such as 5000"
            raise rpc_error(Reason.INVALID_ARGUMENT, text)

    def __enter__(self) -> None:
        if self._interval is not None:
            self._scope = trio.CancelScope()
            self._tasks.start_soon(
                run_contained, "heartbeats", partial(self._send, self._scope, self._interval)
            )

    def __exit__(self, *_: object) -> None:
        if self._scope is not None:
            self._scope.cancel()

    async def _send(self, scope: trio.CancelScope, interval: float) -> None:
        with scope:
            while True:
                await trio.sleep_until(next_check(interval))
                self._request.outlet.send_at_once(_FRAME)
