"""Why a request to another server got no response.

Links raise the exceptions. `PeerRequest.send` alone catches them, and returns a `NoResponse` instead.
"""

from __future__ import annotations

from dataclasses import dataclass


class UnreachableError(Exception):
    """The request was not sent, for example because there is no link to the server."""


class RequestDeclinedError(Exception):
    """The server has declined the request without acting on it, usually because it has no handler."""


class ResponseLostError(Exception):
    """The link was lost or the handler has failed. The server may have carried out the request."""


@dataclass(frozen=True)
class NoResponse:
    """The result of a request that got no usable response. Unless `lost` or `late` is set, it had no effect.

    Attributes:
        reason: a clause for messages, such as "no answer within 2 seconds".
        declined: the server runs, but its version does not know the request, or it is still starting.
        lost: the link was lost, the handler has failed, or the response cannot be decoded.
        late: the timeout has expired.
    """

    reason: str
    declined: bool = False
    lost: bool = False
    late: bool = False

    def __str__(self) -> str:
        return self.reason
