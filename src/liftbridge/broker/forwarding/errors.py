"""The error with which a handler signals that another server has to serve its call.

Tests: tests/system/clustering/test_forwarded_calls.py.
"""

from __future__ import annotations

from liftbridge.net.rpc import RpcFailedError, StatusCode, rpc_error
from liftbridge.protocol.reasons import NOT_LEADER_PHRASE, Reason


class WrongServerError(RpcFailedError):  # type: ignore[misc]  # purerpc is untyped
    """This server cannot serve the call, which can safely be retried on another server.

    The client gets FAILED_PRECONDITION if the call is not forwarded. `server` is the id of the responsible
    server according to the local metadata. It is empty during an election, and may be this server's own id
    while it is not ready.
    """

    def __init__(self, server: str, text: str, reason: str = "") -> None:
        super().__init__(rpc_error(StatusCode.FAILED_PRECONDITION, text, reason).status)
        self.server = server


def not_leader(leader: str, explanation: str) -> WrongServerError:
    """Return the error for a partition that this server does not lead.

    Clients recognize the error by its prefix, NOT_LEADER_PHRASE.
    """
    return WrongServerError(leader, f"{NOT_LEADER_PHRASE}: {explanation}", Reason.NOT_LEADER)
