"""What the calls that create or change a stream share: its subjects, and the server's warnings."""

from __future__ import annotations

import logging
from collections.abc import Sequence

from liftbridge.proto import api_pb2, cluster_pb2


def subjects_of(given: str | Sequence[str]) -> list[str]:
    """Convert one subject or a sequence of subjects to a list without duplicates."""
    return [given] if isinstance(given, str) else list(dict.fromkeys(given))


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
