"""Decides which clients are redirected to the responsible server instead of having their calls forwarded.

Clients that look up leaders refresh their metadata only after an error. If every call were forwarded, such a
client would stay with a former leader forever and pay for the extra hop. A call is therefore refused if its
client is known to do its own routing and has reached this server at the server's own advertised address:

- Every release of the Python client is recognized by its user agent. When it cannot reach a server, it names
  that server in the metadata `liftbridge-unreachable`, and only calls for that server are forwarded.
- go-liftbridge has the same user agent as any Go program. It is refused only once, when it resubscribes right
  after a leader change ended its subscription here. The status is UNAVAILABLE. Other Go clients can cope with
  that, because their subscription has just ended with the same status.

Tests: tests/system/clustering/test_forwarded_calls.py, tests/client/connections/test_client_one_address.py.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable

import trio

from liftbridge.broker.forwarding.callers import is_go_program, is_python_client, metadata_value
from liftbridge.broker.forwarding.errors import WrongServerError
from liftbridge.net.rpc import CallContext, rpc_error
from liftbridge.protocol.names import UNREACHABLE
from liftbridge.protocol.reasons import Reason

# How long an interrupted subscription is remembered. go-liftbridge resubscribes immediately.
RESUBSCRIBE_WINDOW = 5.0


class RedirectPolicy:
    """The policy that decides whether a client is redirected instead of having its call forwarded.

    `broker` is this server's id, and `servers_at` returns the servers that are advertised under an address.
    """

    def __init__(self, broker: str, servers_at: Callable[[str], set[str]]) -> None:
        self._broker = broker
        self._servers_at = servers_at
        # The values are expiry times.
        self._interrupted: OrderedDict[tuple[str, Hashable], float] = OrderedDict()

    def record_interruption(self, context: CallContext, partition: Hashable) -> None:
        """Remember a subscription that has ended because this server no longer leads its partition."""
        if not is_go_program(context):
            return
        now = trio.current_time()
        while self._interrupted and next(iter(self._interrupted.values())) < now:
            self._interrupted.popitem(last=False)
        self._interrupted[context.peer, partition] = now + RESUBSCRIBE_WINDOW
        self._interrupted.move_to_end((context.peer, partition))

    def check(self, context: CallContext, refusal: WrongServerError, partition: Hashable = None) -> None:
        """Raise an error if the client should call the responsible server itself.

        `partition` is given for subscriptions only.
        """
        unreachable = metadata_value(context, UNREACHABLE)
        if unreachable is not None:
            if unreachable != refusal.server:
                raise refusal
        elif self._servers_at(context.authority) == {self._broker}:
            if is_python_client(context):
                raise refusal
            if self._interrupted.pop((context.peer, partition), 0.0) > trio.current_time():
                raise rpc_error(Reason.UNAVAILABLE, f"{refusal.status.status_message}; subscribe again")
