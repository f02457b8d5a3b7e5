"""Translation of HTTP/2 proxy failures into errors that name the likely proxy limit.

A proxy returns an HTTP status if the response has not started, and resets the call otherwise. It does
the same when it loses its backend, so most of these errors are UNAVAILABLE and are retried. A reset
carries no text, so its error can only list the usual causes. docs/operations/proxies.md has
configurations that avoid these limits.
"""

from __future__ import annotations

from liftbridge.client.errors import (
    Reason,
    ResourceExhaustedError,
    RpcError,
    StatusCode,
    UnavailableError,
    from_status,
)

_SIZE_SETTINGS = "client_max_body_size of nginx"
_TIMEOUT_SETTINGS = (
    "grpc_read_timeout and client_body_timeout of nginx, timeout server and timeout client of HAProxy"
)
_USUAL_CAUSES = (
    f"it has lost the server, or limits the size ({_SIZE_SETTINGS}) or the idle time of calls "
    f"({_TIMEOUT_SETTINGS})"
)

# gRPC's standard mapping of HTTP statuses, plus 408, 413 and 431, which it does not define.
_HTTP_STATUSES = {
    "400": (StatusCode.INTERNAL, ""),
    "401": (StatusCode.UNAUTHENTICATED, ""),
    "403": (StatusCode.PERMISSION_DENIED, ""),
    "404": (StatusCode.UNIMPLEMENTED, ""),
    "408": (StatusCode.UNAVAILABLE, f"the call has exceeded its timeout ({_TIMEOUT_SETTINGS})"),
    "413": (StatusCode.RESOURCE_EXHAUSTED, f"the call has exceeded its size limit ({_SIZE_SETTINGS})"),
    "429": (StatusCode.UNAVAILABLE, "the client has exceeded its rate limit"),
    "431": (StatusCode.RESOURCE_EXHAUSTED, "the headers, such as the token, exceed its size limit"),
    "502": (StatusCode.UNAVAILABLE, "it cannot reach a server"),
    "503": (StatusCode.UNAVAILABLE, "it has no server that is ready"),
    "504": (StatusCode.UNAVAILABLE, f"the call has exceeded its timeout ({_TIMEOUT_SETTINGS})"),
}


def http_error(status: str, content_type: str | None, *, streaming: bool) -> RpcError:
    """Return the error for a response that is not gRPC."""
    code, cause = _HTTP_STATUSES.get(status, (StatusCode.UNKNOWN, ""))
    text = f"a proxy has answered with HTTP status {status}: {cause}"
    if not cause:
        text = (
            f"a proxy or another kind of server has answered, not Liftbridge: HTTP status {status}, "
            f"content-type {content_type!r}; check the address, and the proxy if there is one"
        )
    if status != "413":
        return from_status(code, text, reason=code.name)
    if streaming:  # the proxy limits the total bytes of a call, so a retry on a new call works
        return UnavailableError.of(Reason.UNAVAILABLE, text, may_have_run=True)
    return ResourceExhaustedError.of(Reason.MESSAGE_TOO_LARGE, text)


def reset_error(address: str, code_name: str) -> RpcError:
    """Return the error for a call that was reset by a peer that is probably a proxy."""
    text = f"{address} has reset the call ({code_name}); if that is a proxy, {_USUAL_CAUSES}"
    return UnavailableError.of(Reason.UNAVAILABLE, text, may_have_run=True)
