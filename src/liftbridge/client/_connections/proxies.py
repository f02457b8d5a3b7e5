"""Turns what an HTTP/2 proxy does to a call into an error that names the proxy's limit.

A proxy answers with an HTTP status while the response has not begun, and resets the call afterwards. It does
the same when it loses the server, so most of these errors are UNAVAILABLE, and callers retry them. A reset
has no text, so its error can only list the usual causes. docs/operations/proxies.md has configurations
without these limits.

Tests: tests/system/clustering/test_proxies.py.
"""

from __future__ import annotations

from liftbridge.client.errors import Reason, RpcError, StatusCode, from_status

_SIZE = "client_max_body_size of nginx"
_TIMEOUTS = "grpc_read_timeout and client_body_timeout of nginx, timeout server and timeout client of HAProxy"
_USUAL_CAUSES = (
    f"it has lost the server, or limits the size ({_SIZE}) or the idle time of calls ({_TIMEOUTS})"
)

# The codes are those that gRPC defines for HTTP statuses, except for 408, 413 and 431, which it leaves open.
_HTTP_STATUSES = {
    "400": (StatusCode.INTERNAL, ""),
    "401": (StatusCode.UNAUTHENTICATED, ""),
    "403": (StatusCode.PERMISSION_DENIED, ""),
    "404": (StatusCode.UNIMPLEMENTED, ""),
    "408": (StatusCode.UNAVAILABLE, f"the call has exceeded its timeout ({_TIMEOUTS})"),
    "413": (StatusCode.RESOURCE_EXHAUSTED, f"the call has exceeded its size limit ({_SIZE})"),
    "429": (StatusCode.UNAVAILABLE, "the client has exceeded its rate limit"),
    "431": (StatusCode.RESOURCE_EXHAUSTED, "the headers, such as the token, exceed its size limit"),
    "502": (StatusCode.UNAVAILABLE, "it cannot reach a server"),
    "503": (StatusCode.UNAVAILABLE, "it has no server that is ready"),
    "504": (StatusCode.UNAVAILABLE, f"the call has exceeded its timeout ({_TIMEOUTS})"),
}


def http_error(status: str, content_type: str | None, *, streaming: bool) -> RpcError:
    """Return the error for a response that is not gRPC."""
    code, cause = _HTTP_STATUSES.get(status, (StatusCode.UNKNOWN, ""))
    if not cause:
        return from_status(
            code,
            f"a proxy or another kind of server has answered, not Liftbridge: HTTP status {status}, "
            f"content-type {content_type!r}; check the address, and the proxy if there is one",
        )
    text = f"a proxy has answered with HTTP status {status}: {cause}"
    if status != "413":
        return from_status(code, text)
    if streaming:  # the limit applies to all messages of the call together, so a new call can continue
        return from_status(StatusCode.UNAVAILABLE, text)
    return from_status(code, text, may_have_run=False, reason=Reason.MESSAGE_TOO_LARGE)


def reset_error(address: str, code_name: str) -> RpcError:
    """Return the error for a call that was reset by a peer that is probably a proxy."""
    text = f"{address} has reset the call ({code_name}); if that is a proxy, {_USUAL_CAUSES}"
    return from_status(StatusCode.UNAVAILABLE, text)
