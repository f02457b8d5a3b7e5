"""gRPC status codes, and the exceptions with which handlers return them.

The types are those of purerpc, so a servicer runs here and under purerpc without changes. A MetadataError is
also converted to a status. Any other exception is a bug: the client gets INTERNAL and the name of the
exception's class, and the log gets the text and the traceback.

Every status other than OK has a machine-readable reason (`liftbridge.protocol.reasons`), which is sent as a
trailer.
"""

import trio
from purerpc import RpcFailedError, Status, StatusCode

from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason
from liftbridge.util.exception_groups import leaves

__all__ = ["ErrorStatus", "RpcFailedError", "Status", "StatusCode", "rpc_error", "status_of"]


class ErrorStatus(Status):  # type: ignore[misc]  # purerpc is untyped
    """A status other than OK. The arguments are those of `rpc_error`.

    With DATA_LOSS, `damaged_offsets` are the first and the last unreadable offset, if they are known. With
    KEY_CONFLICT, `newest_offset` is that of the key's newest message, or -1.
    """

    def __init__(self, reason: Reason, message: str, code: Reason | None = None) -> None:
        super().__init__(StatusCode[code or reason.code], message)
        self.reason: str = reason
        self.damaged_offsets: tuple[int, int] | None = None
        self.newest_offset: int | None = None


def reason_of(status: Status) -> str:
    """Return the reason of an error status. The statuses that purerpc creates have only a code."""
    return str(status.reason if isinstance(status, ErrorStatus) else status.status_code.name)


def rpc_error(reason: Reason, message: str, code: Reason | None = None) -> RpcFailedError:
    """Return the exception that ends a call.

    `reason` is for programs. `message` is for people and should suggest a next step. `code` is needed only if
    clients expect another status code than the usual one of the reason.
    """
    return RpcFailedError(ErrorStatus(reason, message, code))


def relayed_error(code: int, message: str, reason: str) -> RpcFailedError:
    """Return the exception for the error of another server.

    A newer server may send a code or reason that this server does not know.
    """
    known = (Reason[each.name] for each in StatusCode if each.value == code)
    status = ErrorStatus(next(known, Reason.INTERNAL), message)
    if reason:
        status.reason = reason
    return RpcFailedError(status)


def status_of(error: BaseException) -> "Status | None":
    """Return the status that the handler meant for the client, or None for an unexpected error.

    A handler with nurseries raises exception groups. If every leaf has a status, the first one counts.
    """
    statuses = []
    for leaf in leaves(error):
        if isinstance(leaf, MetadataError):
            statuses.append(ErrorStatus(leaf.reason, leaf.text, leaf.code))
        elif isinstance(leaf, RpcFailedError):
            statuses.append(leaf.status)
        else:
            return None
    return statuses[0]


def failure_in(error: BaseException) -> "Exception | None":
    """Return a handler's exception without any cancellations in it, or None if it is only a cancellation or
    a process exit.

    An exception group can contain both a failure and a cancellation if a task fails as the connection closes.
    """
    if isinstance(error, Exception):
        return error
    rest = error.split(trio.Cancelled)[1] if hasattr(error, "split") else None
    return rest if isinstance(rest, Exception) else None
