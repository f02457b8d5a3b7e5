"""Requests between servers.

The module that handles a request declares it with its name and its types (`declarations.py`). The router
(`router.py`) sends it to one server, to several, or to the leaders of some partitions. A missing response is
a value, `NoResponse`, so the type checker makes each caller decide what it means. `broker/peers` carries the
bytes, through a third server if a link is broken (`detours.py`).
"""

from .declarations import BYTES, NOTHING, TEXT, Answer, BulkAnswer, Codec, PeerRequest, Question
from .detours import DetourTable
from .failures import NoResponse, RequestDeclinedError, ResponseLostError, UnreachableError
from .router import LeaderResponses, RequestRouter, answered

__all__ = [
    "BYTES",
    "NOTHING",
    "TEXT",
    "Answer",
    "BulkAnswer",
    "Codec",
    "DetourTable",
    "LeaderResponses",
    "NoResponse",
    "PeerRequest",
    "Question",
    "RequestDeclinedError",
    "RequestRouter",
    "ResponseLostError",
    "UnreachableError",
    "answered",
]
