"""The error with which a handler signals that another server has to serve its call.

Tests: tests/system/clustering/test_forwarded_calls.py.
"""

from __future__ import annotations

from liftbridge.net.rpc import ErrorStatus, RpcFailedError
from liftbridge.protocol.reasons import Reason


class WrongServerError(RpcFailedError):  # type: ignore[misc]  # purerpc is untyped
    """This server cannot serve the call, which can safely be retried on another server.

    The client gets FAILED_PRECONDITION if the call is not forwarded. `server` is the id of the responsible
    server according to the local metadata. It is empty during an election, and may be this server's own id
    while it is not ready.
    """

    def __init__(self, server: str, reason: Reason, text: str) -> None:
        super().__init__(ErrorStatus(reason, text))
        self.server = server


class CutOffError(WrongServerError):
    """This server has lost contact with the responsible one, or with the controller.

    The call is forwarded only on a detour. Otherwise the client gets UNAVAILABLE and tries another server.
    """

    def __init__(self, server: str, text: str) -> None:
        super().__init__(server, Reason.UNAVAILABLE, text)


def not_leader(leader: str, explanation: str) -> WrongServerError:
    """Return the error for a partition that this server does not lead.

    The original's clients and older ones recognize the error by how its text begins.
    """
    return WrongServerError(leader, Reason.NOT_LEADER, f"Server not partition leader: {explanation}")
