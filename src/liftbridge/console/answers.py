"""Requests and answers of the console: parameters with limits, JSON, and errors that say what to do.

Times leave as milliseconds since the Unix epoch, because a browser counts so.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from starlette.requests import Request
from starlette.responses import Response

from liftbridge import client as lc
from liftbridge.util.quantities import INT64_MAX

MAX_BODY = 12 << 20
"""Bytes of a request: a large message in base64, and some more."""
MAX_TEXT = 4096
"""Characters of a parameter."""


class RefusedError(Exception):
    """A request cannot be answered. The text has the cause, `advice` the next step."""

    def __init__(self, status: int, text: str, advice: str = "") -> None:
        super().__init__(text)
        self.status = status
        self.advice = advice


def answer(document: Mapping[str, object], status: int = 200) -> Response:
    """Send an object as JSON."""
    body = json.dumps(document, separators=(",", ":"), ensure_ascii=False)
    return Response(
        body.encode(errors="replace"),
        status,
        media_type="application/json",
        headers={"cache-control": "no-store"},
    )


def milliseconds(nanoseconds: int | None) -> float | None:
    """A time as browsers count it; None for 0, which means never, and for None."""
    return nanoseconds / 1e6 if nanoseconds else None


# -- parameters --------------------------------------------------------------------------------


def text_of(request: Request, name: str, default: str | None = None) -> str:
    """A parameter of the URL. Raises RefusedError when it is missing and has no default."""
    found = request.query_params.get(name)
    if found is None:
        if default is None:
            raise RefusedError(400, f"the parameter {name!r} is missing")
        return default
    if len(found) > MAX_TEXT:
        raise RefusedError(400, f"the parameter {name!r} is longer than {MAX_TEXT} characters")
    return str(found)


def whole_of(
    request: Request, name: str, default: int | None = None, least: int = 0, most: int = INT64_MAX
) -> int:
    """A parameter that is a whole number within limits. Raises RefusedError."""
    text = text_of(request, name, None if default is None else str(default))
    return whole(f"the parameter {name!r}", text, least, most)


def whole(what: str, text: str, least: int, most: int) -> int:
    """A whole number within limits. Raises RefusedError, which begins with `what` it is."""
    digits = text.removeprefix("-")
    if not (digits.isascii() and digits.isdigit()) or len(digits) > 19:
        raise RefusedError(400, f"{what} is {text[:60]!r} and not a whole number")
    if not least <= int(text) <= most:
        raise RefusedError(400, f"{what} is {int(text)}; it must lie between {least} and {most}")
    return int(text)


async def document_of(request: Request) -> dict[str, Any]:
    """The JSON object in the body of a request. Raises RefusedError."""
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > MAX_BODY:
            raise RefusedError(413, f"the request is longer than {MAX_BODY >> 20} MiB")
    try:
        document = json.loads(bytes(body) or b"{}")
    except (ValueError, RecursionError):
        raise RefusedError(400, "the request is not JSON") from None
    if not isinstance(document, dict):
        raise RefusedError(400, "the request is not a JSON object")
    return document


# -- errors --------------------------------------------------------------------------------

# The first row whose class fits.
_ERRORS: tuple[tuple[type[lc.LiftbridgeError], int, str], ...] = (
    (lc.TlsError, 502, "Check the TLS options of `liftbridge console`."),
    (lc.UnknownOutcomeError, 504, "Look at the end of the stream before you send the message again."),
    (lc.DeadlineExceededError, 504, "Try again. If it lasts, look at the servers on the overview."),
    (lc.UnavailableError, 503, "Check that the servers run and that the console can reach them."),
    (lc.StreamExistsError, 409, "Choose another name."),
    (lc.NotFoundError, 404, "It may have been deleted meanwhile."),
    (lc.InvalidArgumentError, 400, ""),
    (lc.PermissionDeniedError, 403, "The policy of the server has to allow this to the console's client."),
    (lc.PartitionPausedError, 409, "Resume it first."),
    (lc.PartitionReadonlyError, 409, "Make the stream writable first."),
    (lc.MessageTooLargeError, 413, "Split the message, or raise that limit."),
    (lc.UnsupportedError, 501, "This server is too old for it, or not of this kind. An upgrade helps."),
    (lc.RpcError, 409, ""),
)


def explained(error: Exception) -> RefusedError:
    """The status and the words for an error of the client."""
    if isinstance(error, RefusedError):
        return error
    for kind, status, advice in _ERRORS:
        if isinstance(error, kind):
            text = error.message or error.code.name if isinstance(error, lc.RpcError) else str(error)
            return RefusedError(status, text, advice)
    return RefusedError(502, str(error))


async def refuse(request: Request, error: Exception) -> Response:
    """Answer a request that has failed."""
    known = explained(error)
    return answer({"error": str(known), "advice": known.advice or None}, known.status)
