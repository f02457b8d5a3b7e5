"""The error with which the cluster rejects a metadata request.

A `MetadataError` has a status code, and a text that names the cause, the affected object and the next step.
The codes are a separate enum because this layer does not depend on gRPC. Their names and numbers equal those
of gRPC, so the API converts them by number.
"""

from __future__ import annotations

import enum


class MetadataErrorCode(enum.Enum):
    """The gRPC status codes that a metadata request can end with."""

    UNKNOWN = 2  # the partition temporarily accepts no messages, so clients retry
    INVALID_ARGUMENT = 3
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    INTERNAL = 13


class MetadataError(Exception):
    """A rejected metadata request. It has changed nothing, unless the text says otherwise.

    Attributes:
        code: The status code for the client.
        text: The cause, the affected object and the next step.
    """

    def __init__(self, code: MetadataErrorCode, text: str) -> None:
        super().__init__(code, text)
        self.code = code
        self.text = text

    def __str__(self) -> str:
        return f"{self.code.name}: {self.text}"


def invalid(text: str) -> MetadataError:
    """Return the error for a request that is invalid in any state of the cluster."""
    return MetadataError(MetadataErrorCode.INVALID_ARGUMENT, text)
