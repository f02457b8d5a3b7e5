"""The error with which the cluster refuses a metadata request.

A `MetadataError` has a gRPC status code, and a text that names the cause, the place and the next step. The
codes are an enum of their own, because this layer does not know gRPC. Their names and numbers are those of
the gRPC codes, so the API converts them by number.

Tests: tests/core/metadata/test_metadata_validation.py.
"""

from __future__ import annotations

import enum


class MetadataCode(enum.Enum):
    """The gRPC status codes that a metadata request can end with."""

    UNKNOWN = 2  # clients retry: a partition takes no messages at the moment
    INVALID_ARGUMENT = 3
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    INTERNAL = 13


class MetadataError(Exception):
    """A refused metadata request. It has changed nothing, unless the text says otherwise.

    Attributes:
        code: the status code for the client.
        text: the cause, the place and the next step.
    """

    def __init__(self, code: MetadataCode, text: str) -> None:
        super().__init__(code, text)
        self.code = code
        self.text = text

    def __str__(self) -> str:
        return f"{self.code.name}: {self.text}"


def invalid(text: str) -> MetadataError:
    """Return the error for a request that is invalid in any state of the cluster."""
    return MetadataError(MetadataCode.INVALID_ARGUMENT, text)
