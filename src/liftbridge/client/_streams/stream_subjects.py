"""Checks that an older server has not silently dropped a part of a change to a stream.

Servers ignore the fields that they do not know. Where no request can make them reject it instead, as
`put_subjects` does for a creation, the client checks the response.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from liftbridge.client.errors import ONLY_ONE_SUBJECT, InvalidArgumentError, Reason, UnsupportedError
from liftbridge.proto import api_pb2, cluster_pb2

NO_KEYED_STREAMS = "this server does not know keyed streams, which need version 0.5"
NO_DURABILITY = "this server does not know the setting durability, which needs version 0.9"


def subjects_of(given: str | Sequence[str]) -> list[str]:
    """Convert one subject or a sequence of subjects to a list without duplicates."""
    return [given] if isinstance(given, str) else list(dict.fromkeys(given))


@contextmanager
def edit_of_subjects(request: cluster_pb2.EditStreamRequest) -> Iterator[None]:
    """Raise UnsupportedError if the server cannot edit subjects or the durability, or make a stream keyed.

    Such a server ignores those fields, and rejects the request because it has nothing to change.
    """
    try:
        yield
    except InvalidArgumentError as error:
        if (request.add_subjects or request.remove_subjects) and error.reason == Reason.NOTHING_TO_CHANGE:
            raise UnsupportedError.of(Reason.UNIMPLEMENTED, ONLY_ONE_SUBJECT) from error
        if request.settings.keyed and error.reason == Reason.NOTHING_TO_CHANGE:
            raise UnsupportedError.of(Reason.UNIMPLEMENTED, NO_KEYED_STREAMS) from error
        if request.settings.durability and error.reason == Reason.NOTHING_TO_CHANGE:
            raise UnsupportedError.of(Reason.UNIMPLEMENTED, NO_DURABILITY) from error
        raise


def check_edited(request: cluster_pb2.EditStreamRequest, response: cluster_pb2.EditStreamResponse) -> None:
    """Raise UnsupportedError if the server applied only the part of an edit that it knows."""
    if (request.add_subjects or request.remove_subjects) and not response.subjects:
        raise UnsupportedError.of(
            Reason.UNIMPLEMENTED, f"{ONLY_ONE_SUBJECT}; it has changed only the settings"
        )
    if request.settings.keyed and not response.settings.keyed:
        raise UnsupportedError.of(Reason.UNIMPLEMENTED, f"{NO_KEYED_STREAMS}; it has made the other changes")
    if request.settings.durability and not response.settings.durability:
        raise UnsupportedError.of(Reason.UNIMPLEMENTED, f"{NO_DURABILITY}; it has made the other changes")


def log_warnings(
    response: api_pb2.CreateStreamResponse
    | cluster_pb2.EditStreamResponse
    | cluster_pb2.AddPartitionsResponse
    | cluster_pb2.BeginRestoreResponse
    | cluster_pb2.PurgeStreamResponse
    | cluster_pb2.SkipMessageResponse,
) -> None:
    """Log the server's warnings about a stream."""
    for warning in response.warnings:
        logging.getLogger("liftbridge.client").warning("%s", warning)
