"""Converts errors into problem reports that explain why a mirror is not copying, and what to do.

Invariant: a mirror's problem report never marks its partition as failed for writes or reads. Electing another
leader would not help, and readers need the copy most when the source is gone.

Tests: tests/system/server/test_server_mirrors.py.
"""

from __future__ import annotations

from liftbridge.broker.config.mirror_sources import KEY
from liftbridge.broker.partition_health import PartitionHealthProblem
from liftbridge.client.errors import (
    LiftbridgeError,
    NotFoundError,
    PermissionDeniedError,
    RpcError,
    StatusCode,
    TlsError,
    TokenRefusedError,
    UnauthenticatedError,
    UnsupportedError,
)
from liftbridge.protocol.conditions import StatusCondition


class MirrorError(Exception):
    """A failure that keeps a mirror from copying, with the `problem` to report for it."""

    def __init__(self, cause: StatusCondition, reason: str, advice: str = "") -> None:
        self.problem = PartitionHealthProblem(cause, reason, advice, stores=True)
        super().__init__(str(self.problem))


def source_error(source: str, stream: str, error: LiftbridgeError) -> MirrorError:
    """Convert the error of a call to a source into a MirrorError with advice."""
    text = (error.message or error.code.name) if isinstance(error, RpcError) else str(error)
    if isinstance(error, NotFoundError):
        return MirrorError(StatusCondition.MIRROR_SOURCE_GONE, f"source {source} has no stream {stream!r}")
    if isinstance(error, PermissionDeniedError):
        advice = "allow its login FetchMetadata, Subscribe and ExportStream there"
        return MirrorError(
            StatusCondition.MIRROR_REFUSED, f"source {source} refuses this server: {text}", advice
        )
    if isinstance(error, (TlsError, UnauthenticatedError, TokenRefusedError)):
        advice = f"check its certificates and its token in {KEY}"
        return MirrorError(
            StatusCondition.MIRROR_REFUSED, f"the login at source {source} fails: {text}", advice
        )
    advice = "check the source and the connection to it; the mirror continues by itself"
    if isinstance(error, RpcError) and error.code is StatusCode.DATA_LOSS:
        advice = "repair the log in the source; the mirror continues by itself"
    elif isinstance(error, UnsupportedError):
        advice = "check that the source runs release 0.9.0 or later; the mirror then continues by itself"
    return MirrorError(StatusCondition.MIRROR_UNREACHABLE, f"source {source} cannot be read: {text}", advice)
