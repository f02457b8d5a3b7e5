"""Decides which clients are sent to the responsible server, instead of having their calls forwarded.

Clients that look up leaders refresh their metadata only after a refusal. If every call were forwarded, such a
client would stay with a former leader for ever, and pay for the extra hop. So a client is refused if it is
known to route by itself and has evidently reached this server by its own advertised address:

- The Python client of every release, which is recognized by its user agent. When it cannot reach a server, it
  names that one in the metadata `liftbridge-unreachable`, and only calls for that server are forwarded.
- go-liftbridge has the user agent of any Go program. It is refused only once, when it returns directly after
  a subscription was ended here by a change of the leader. The status is UNAVAILABLE, which a generated stub
  has just had to handle as well.

Tests: tests/system/clustering/test_forwarded_calls.py, tests/client/test_client_one_address.py.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable

import trio

from liftbridge.broker.forwarding.callers import is_go_program, is_python_client, metadata_value
from liftbridge.broker.forwarding.errors import NotResponsibleError
from liftbridge.client._connections.relays import UNREACHABLE
from liftbridge.net.rpc import CallContext, StatusCode, rpc_error

# How long an interrupted subscription is remembered. go-liftbridge returns at once.
RETURN_SECONDS = 5.0


class Redirects:
    """See the module.

    Args:
        broker: the id of this server.
        servers_at: returns the servers for which an authority is advertised.
    """

    def __init__(self, broker: str, servers_at: Callable[[str], set[str]]) -> None:
        self._broker = broker
        self._servers_at = servers_at
        self._interrupted: OrderedDict[tuple[str, Hashable], float] = OrderedDict()  # with their expiry

    def note_interruption(self, context: CallContext, partition: Hashable) -> None:
        """Remember a subscription that has ended because this server no longer leads its partition."""
        if not is_go_program(context):
            return
        now = trio.current_time()
        while self._interrupted and next(iter(self._interrupted.values())) < now:
            self._interrupted.popitem(last=False)
        self._interrupted[context.peer, partition] = now + RETURN_SECONDS
        self._interrupted.move_to_end((context.peer, partition))

    def check(self, context: CallContext, refusal: NotResponsibleError, partition: Hashable = None) -> None:
        """Raise the status for a client that should call the responsible server itself.

        `partition` is that of a subscription, and None for other calls.
        """
        unreachable = metadata_value(context, UNREACHABLE)
        if unreachable is not None:
            if unreachable != refusal.server:
                raise refusal
        elif self._servers_at(context.authority) == {self._broker}:
            if is_python_client(context):
                raise refusal
            if self._interrupted.pop((context.peer, partition), 0.0) > trio.current_time():
                raise rpc_error(StatusCode.UNAVAILABLE, f"{refusal.status.status_message}; subscribe again")
