"""Helpers for the console's HTTP API: bounded request parameters, JSON responses, and errors with advice.

Times are sent as milliseconds since the Unix epoch, which is the unit that JavaScript uses.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from starlette.requests import Request
from starlette.responses import Response

from liftbridge import client as lc
from liftbridge.util.quantities import INT64_MAX

MAX_BODY_BYTES = 12 << 20
"""Large enough for a big message in base64 and the rest of the request."""
MAX_PARAM_LENGTH = 4096


class ApiError(Exception):
    """A failed console request. `status` is the HTTP status, and `advice` tells the user what to do next."""

    def __init__(self, status: int, text: str, advice: str = "") -> None:
        super().__init__(text)
        self.status = status
        self.advice = advice


def json_response(document: Mapping[str, object], status: int = 200) -> Response:
    body = json.dumps(document, separators=(",", ":"), ensure_ascii=False)
    return Response(
        body.encode(errors="replace"),
        status,
        media_type="application/json",
        headers={"cache-control": "no-store"},
    )


def milliseconds(nanoseconds: int | None) -> float | None:
    """Convert nanoseconds to milliseconds. Both 0, which means never, and None become None."""
    return nanoseconds / 1e6 if nanoseconds else None


# -- parameters --------------------------------------------------------------------------------


def text_param(request: Request, name: str, default: str | None = None) -> str:
    """Return a query parameter. Raises ApiError if it is too long, or missing without a default."""
    found = request.query_params.get(name)
    if found is None:
        if default is None:
            raise ApiError(400, f"the parameter {name!r} is missing")
        return default
    if len(found) > MAX_PARAM_LENGTH:
        raise ApiError(400, f"the parameter {name!r} is longer than {MAX_PARAM_LENGTH} characters")
    return str(found)


def int_param(
    request: Request, name: str, default: int | None = None, minimum: int = 0, maximum: int = INT64_MAX
) -> int:
    """Return an integer query parameter within the given bounds. Raises ApiError."""
    text = text_param(request, name, None if default is None else str(default))
    return parse_int(f"the parameter {name!r}", text, minimum, maximum)


def parse_int(what: str, text: str, minimum: int, maximum: int) -> int:
    """Parse an integer within the given bounds. Raises ApiError, whose message starts with `what`."""
    digits = text.removeprefix("-")
    if not (digits.isascii() and digits.isdigit()) or len(digits) > 19:
        raise ApiError(400, f"{what} is {text[:60]!r} and not a whole number")
    if not minimum <= int(text) <= maximum:
        raise ApiError(400, f"{what} is {int(text)}; it must lie between {minimum} and {maximum}")
    return int(text)


async def json_body(request: Request) -> dict[str, Any]:
    """Read the request body as a JSON object. Raises ApiError."""
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > MAX_BODY_BYTES:
            raise ApiError(413, f"the request is longer than {MAX_BODY_BYTES >> 20} MiB")
    try:
        document = json.loads(bytes(body) or b"{}")
    except (ValueError, RecursionError):
        raise ApiError(400, "the request is not JSON") from None
    if not isinstance(document, dict):
        raise ApiError(400, "the request is not a JSON object")
    return document


# -- errors --------------------------------------------------------------------------------

# The HTTP status and advice for each client error class. The first matching row applies.
_ERRORS: tuple[tuple[type[lc.RpcError], int, str], ...] = (
    (lc.TlsError, 502, "Check the TLS options of `liftbridge console`."),
    (lc.UnknownOutcomeError, 504, "Check the end of the stream before you send the message again."),
    (
        lc.DeadlineExceededError,
        504,
        "Try again. If the problem persists, check the servers on the overview page.",
    ),
    (lc.UnavailableError, 503, "Check that the servers run and that the console can reach them."),
    (lc.StreamExistsError, 409, "Choose another name."),
    (lc.NotFoundError, 404, "It may have been deleted meanwhile."),
    (lc.InvalidArgumentError, 400, ""),
    (
        lc.PermissionDeniedError,
        403,
        "An administrator has to allow this for the console's client.",
    ),
    (lc.PartitionPausedError, 409, "Resume it first."),
    (lc.PartitionReadonlyError, 409, "Make the stream writable first."),
    (lc.ConflictError, 409, "Look at the key's history, and decide again."),
    (lc.MessageTooLargeError, 413, "Split the message, or raise that limit."),
    (lc.UnsupportedError, 501, "This server does not support the operation. Upgrade it."),
    (lc.RpcError, 409, ""),
)
# Advice that is more specific than that of the error's class.
_ADVICE_BY_REASON: dict[str, str] = {
    lc.Reason.NO_CONTROLLER: "A change needs a majority of the servers. The overview shows which are down.",
    lc.Reason.NO_LEADER: "Start the servers that have the partition's replicas. The overview names them.",
    lc.Reason.PARTITION_NOT_FOUND: "The page of the stream lists its partitions.",
}


def to_api_error(error: Exception) -> ApiError:
    """Convert a client error to an HTTP status, a message and advice."""
    if isinstance(error, ApiError):
        return error
    for kind, status, advice in _ERRORS:
        if isinstance(error, kind):
            if not isinstance(error, lc.UnknownOutcomeError):  # its reason is that of the last attempt
                advice = _ADVICE_BY_REASON.get(error.reason, advice)
            return ApiError(status, error.message or error.code.name, advice)
    return ApiError(502, str(error))


async def error_response(request: Request, error: Exception) -> Response:
    known = to_api_error(error)
    return json_response({"error": str(known), "advice": known.advice or None}, known.status)
