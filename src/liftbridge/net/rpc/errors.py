"""gRPC status codes, and the exceptions with which handlers return them.

The types are those of purerpc, so a servicer runs here and under purerpc without changes. A MetadataError is
also converted to a status. Any other exception is a bug: the client gets INTERNAL and the name of the
exception's class, and the log gets the text and the traceback.

Every status other than OK has a machine-readable reason (`liftbridge.protocol.reasons`), which is sent as a
trailer.
"""

from collections.abc import Iterator

import purerpc
import trio
from purerpc import RpcFailedError, Status, StatusCode

from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason, reason_in_text

__all__ = ["Reason", "RpcFailedError", "Status", "StatusCode", "reason_of", "rpc_error", "status_of"]


class _StatusWithReason(Status):  # type: ignore[misc]  # purerpc is untyped
    def __init__(self, code: StatusCode, message: str, reason: str) -> None:
        super().__init__(code, message)
        self.reason = str(reason)


def reason_of(status: Status) -> str:
    """Return the machine-readable reason of an error status. If none was set, derive it from
    the error message."""
    given = status.reason if isinstance(status, _StatusWithReason) else ""
    return given or reason_in_text(status.status_code.name, status.status_message)


def _error_class(code: StatusCode) -> type[RpcFailedError]:
    name = "".join(word.capitalize() for word in code.name.split("_")) + "Error"
    found: type[RpcFailedError] = getattr(purerpc, name)
    return found


_ERRORS = {code: _error_class(code) for code in StatusCode if code is not StatusCode.OK}


def rpc_error(code: StatusCode, message: str, reason: str = "") -> RpcFailedError:
    """Return the exception that ends a call with `code`.

    `message` is for people and should suggest a next step. `reason` is for programs: a `Reason`, or the
    reason that another server has sent.
    """
    if code is StatusCode.OK:
        raise ValueError("rpc_error needs an error code; to end a call with OK, return from the handler")
    error = _ERRORS[code](message)
    # Set the status through the base class, since the constructors of its subclasses accept only a message.
    RpcFailedError.__init__(error, _StatusWithReason(code, message, reason))
    return error


def status_of(error: BaseException) -> "Status | None":
    """Return the status that the handler meant for the client, or None for an unexpected error.

    A handler with nurseries raises exception groups. If every leaf has a status, the first one counts.
    """
    statuses = []
    for leaf in leaves(error):
        if isinstance(leaf, MetadataError):
            statuses.append(Status(StatusCode[leaf.code.name], leaf.text))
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


def leaves(error: BaseException) -> Iterator[BaseException]:
    """Yield the exceptions that make up an exception group, or the exception itself."""
    # On Python 3.10, exception groups come from a backport and are recognized by their attribute.
    inner = getattr(error, "exceptions", None)
    if isinstance(inner, tuple):
        for exception in inner:
            yield from leaves(exception)
    else:
        yield error
