"""Types for the overloads of `publish` and `publish_to_subject`. Only type checkers import this module.

The overloads express that both methods return an `Ack` unless the policy is `AckPolicy.NONE`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, TypedDict

from liftbridge.client._publish.partitioners import Partitioner
from liftbridge.client._queues.delays import DeliverAt
from liftbridge.client.values import AckPolicy

PolicyWithAck = Literal[AckPolicy.LEADER, AckPolicy.ALL]


class PublishToSubjectArguments(TypedDict, total=False):
    """The keyword arguments of `publish_to_subject`, apart from the policy."""

    key: bytes | None
    headers: Mapping[str, bytes] | None
    correlation_id: str
    timeout: float | None


class PublishArguments(PublishToSubjectArguments, total=False):
    """The keyword arguments of `publish`, apart from the policy."""

    partition: int | None
    partitioner: Partitioner | None
    expected_offset: int
    at_least_once: bool
    deliver_at: DeliverAt | None
