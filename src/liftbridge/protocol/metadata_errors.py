"""The error with which the cluster rejects a metadata request."""

from __future__ import annotations

from liftbridge.protocol.reasons import Reason


class MetadataError(Exception):
    """A rejected metadata request. It has changed nothing, unless the text says otherwise.

    Attributes:
        reason: The cause, for programs.
        text: The cause, the affected object and the next step, for people.
        code: The status code for the client, which is by default the usual one of the reason.
    """

    def __init__(self, reason: Reason, text: str, code: Reason | None = None) -> None:
        super().__init__(reason, text, code)
        self.reason = reason
        self.text = text
        self.code = code or reason.code

    def __str__(self) -> str:
        return f"{self.code}: {self.text}"


def invalid(text: str) -> MetadataError:
    """Return the error for a request that is invalid in any state of the cluster."""
    return MetadataError(Reason.INVALID_ARGUMENT, text)
