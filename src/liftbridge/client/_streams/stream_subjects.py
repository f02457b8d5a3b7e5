"""Encoding of a stream's subjects in requests, so that an older server cannot silently drop some of them.

Servers that support only one subject ignore the field `moreSubjects`. A request with several subjects
therefore puts all of them there and leaves `subject` empty, which makes those older servers
reject the request. Where no request can achieve that, the client checks the response.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from liftbridge.client.errors import InvalidArgumentError, Reason, UnsupportedError
from liftbridge.proto import api_pb2, cluster_pb2

_ONLY_ONE = "this server knows only streams with one subject"
NO_KEYED_STREAMS = "this server does not know keyed streams, which need version 0.5"
NO_DURABILITY = "this server does not know the setting durability, which needs version 0.9"


def subjects_of(given: str | Sequence[str]) -> list[str]:
    """Convert one subject or a sequence of subjects to a list without duplicates."""
    return [given] if isinstance(given, str) else list(dict.fromkeys(given))


def put_subjects(request: api_pb2.CreateStreamRequest, subjects: Sequence[str]) -> None:
    """Replace the subjects of a request."""
    one = len(subjects) == 1
    request.subject = subjects[0] if one else ""
    request.moreSubjects[:] = () if one else subjects


@contextmanager
def several_subjects(request: api_pb2.CreateStreamRequest) -> Iterator[None]:
    """Raise UnsupportedError if the server rejects a creation because it supports only one subject."""
    try:
        yield
    except InvalidArgumentError as error:
        if request.moreSubjects and request.moreSubjects[0] and error.reason == Reason.SUBJECT_MISSING:
            raise UnsupportedError.of(Reason.UNIMPLEMENTED, _ONLY_ONE) from error
        raise


@contextmanager
def edit_of_subjects(request: cluster_pb2.EditStreamRequest) -> Iterator[None]:
    """Raise UnsupportedError if the server cannot edit subjects or the durability, or make a stream keyed.

    Such a server ignores those fields, and rejects the request because it has nothing to change.
    """
    try:
        yield
    except InvalidArgumentError as error:
        if (request.add_subjects or request.remove_subjects) and error.reason == Reason.NOTHING_TO_CHANGE:
            raise UnsupportedError.of(Reason.UNIMPLEMENTED, _ONLY_ONE) from error
        if request.settings.keyed and error.reason == Reason.NOTHING_TO_CHANGE:
            raise UnsupportedError.of(Reason.UNIMPLEMENTED, NO_KEYED_STREAMS) from error
        if request.settings.durability and error.reason == Reason.NOTHING_TO_CHANGE:
            raise UnsupportedError.of(Reason.UNIMPLEMENTED, NO_DURABILITY) from error
        raise


def check_edited(request: cluster_pb2.EditStreamRequest, response: cluster_pb2.EditStreamResponse) -> None:
    """Raise UnsupportedError if the server applied only the part of an edit that it knows."""
    if (request.add_subjects or request.remove_subjects) and not response.subjects:
        raise UnsupportedError.of(Reason.UNIMPLEMENTED, f"{_ONLY_ONE}; it has changed only the settings")
    if request.settings.keyed and not response.settings.keyed:
        raise UnsupportedError.of(Reason.UNIMPLEMENTED, f"{NO_KEYED_STREAMS}; it has made the other changes")
    if request.settings.durability and not response.settings.durability:
        raise UnsupportedError.of(Reason.UNIMPLEMENTED, f"{NO_DURABILITY}; it has made the other changes")


def log_warnings(
    response: api_pb2.CreateStreamResponse
    | cluster_pb2.EditStreamResponse
    | cluster_pb2.AddPartitionsResponse
    | cluster_pb2.BeginRestoreResponse,
) -> None:
    """Log the server's warnings about a stream."""
    for warning in response.warnings:
        logging.getLogger("liftbridge.client").warning("%s", warning)
