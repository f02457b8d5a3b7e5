"""Refuses a change that makes a stream depend on a subject to which NATS does not let this server subscribe.

The check subscribes for one round trip. It assumes that all servers of a cluster have the same permissions. A
permission that is revoked later, and anything that NATS does not answer now, remains a problem that the
partition reports (`partitions/intake/subscribing.py`).

Invariant: the check takes no message away from a stream.

Tests: tests/broker/partitions/test_refused_subjects.py.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection

import trio

from liftbridge.broker.cluster.service import ClusterService
from liftbridge.broker.connections.service import ConnectionService
from liftbridge.broker.partitions.intake.subscribing import unneeded_subjects
from liftbridge.broker.partitions.nats.plain_subjects import plain_route, private_subject
from liftbridge.broker.services import ServiceRegistry
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.stream_subjects import check_subjects
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

NATS_TIMEOUT = 2.0


def needed_subjects(namespace: str, stream: StreamRecord) -> dict[str, None]:
    """Return the NATS subjects without which a stream would miss messages, as an ordered set."""
    needed = {
        subject: None
        for number in range(len(stream.partitions))
        for subject in stream.partition_subjects(number)
        if subject not in unneeded_subjects(stream, number)
    }
    if stream.settings.uses_private_subjects and (route := plain_route(namespace, stream)) is not None:
        needed[private_subject(route, 0)] = None
    return needed


class SubjectCheck:
    """Asks NATS about the subjects that a stream is about to need."""

    def __init__(self, services: ServiceRegistry) -> None:
        self._controller = services[ClusterService].controller
        self._nats = services[ConnectionService].streams

    async def check(self, before: StreamRecord | None, after: StreamRecord) -> None:
        """Raise MetadataError if NATS forbids a subject that `after` needs and `before` does not.

        Each of the stream's subjects must have been validated.
        """
        # This also limits the number of subscriptions that are tried.
        check_subjects(after.subjects, len(after.partitions), after.settings)
        namespace = self._controller.namespace
        known = {} if before is None else needed_subjects(namespace, before)
        subjects = [each for each in needed_subjects(namespace, after) if each not in known]
        # A member of the stream's load-balance group would get a share of the group's messages.
        refused = await self._forbidden(subjects, secrets.token_hex(8))
        if refused and after.group:
            # A permission may be limited to a queue group. If streams of the group record a subject, it is.
            recorded = {
                subject
                for stream in self._controller.state.streams.values()
                if stream.group == after.group
                for subject in needed_subjects(namespace, stream)
            }
            refused = await self._forbidden([each for each in refused if each not in recorded], after.group)
        if refused:
            raise MetadataError(Reason.FAILED_PRECONDITION, _describe(before, after, refused))

    async def _forbidden(self, subjects: Collection[str], queue: str) -> dict[str, str]:
        if subjects:
            with trio.move_on_after(NATS_TIMEOUT):
                return await self._nats.subscriptions.find_forbidden(subjects, queue)
        return {}


def _describe(before: StreamRecord | None, after: StreamRecord, refused: dict[str, str]) -> str:
    subject, reason = next(iter(refused.items()))
    more = f" and {len(refused) - 1} more" if len(refused) > 1 else ""
    text = (
        f"stream {after.name!r} was not {'created' if before is None else 'changed'}, because NATS refuses "
        f"the subscription to {subject!r}{more}: {reason}"
    )
    if all(each in after.zero_subjects for each in refused):
        return f"{text}. If nothing publishes to that subject, turn it off with --no-nats-zero-suffix"
    if subject == after.subject == after.name and not after.group:
        return f"{text}. A stream that only gRPC clients use needs no such permission with --no-nats-copies"
    return text
