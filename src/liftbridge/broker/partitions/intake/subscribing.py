"""Keeps a replica's NATS subscriptions and sink in line with its stream, and describes refused subjects.

Tests: tests/system/server/test_server_subjects.py.
"""

from __future__ import annotations

import secrets
from functools import partial

from liftbridge.broker.partition_health import PartitionHealthProblem, PartitionProblemCategory
from liftbridge.broker.partitions.intake.nats_subscriptions import NatsSubscriptions
from liftbridge.broker.partitions.nats.plain_subjects import plain_route, private_prefix, private_subject
from liftbridge.broker.partitions.replica.replica_log import ReplicaLog
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.protocol.conditions import StatusCondition


def new_queue_group(replica: ReplicaLog) -> str:
    """Return the stream's load-balance group, or else a queue group that no other subscription is in."""
    stream = replica.stream
    return stream.group or f"{stream.stream_id}.{replica.metadata.id}.{secrets.token_hex(8)}"


def unneeded_subjects(stream: StreamRecord, partition_id: int) -> tuple[str, ...]:
    """Return the subjects of a partition that NATS may refuse because the stream does not need NATS.

    A stream for which nobody names a subject records its own name. Without `nats-copies`, the messages of
    gRPC clients do not pass through that subject either.
    """
    if stream.settings.nats_copies is not False or stream.subject != stream.name:
        return ()
    zero = f"{stream.subject}.0"
    return stream.partition_subject(partition_id), *([zero] if zero in stream.zero_subjects else [])


def adjust(replica: ReplicaLog, subscriptions: NatsSubscriptions) -> None:
    """Update subscriptions and their sink to the current subjects and settings of the stream."""
    stream = replica.stream
    number = replica.metadata.id
    settings = replica.settings
    sink = subscriptions.sink
    subjects = stream.partition_subjects(number)
    answering = replica.services.answering
    replica.configure_sink(sink)
    classifier = sink.classifier
    classifier.shares_envelope_acks, classifier.shares_json_acks = answering.shared_acks(stream, number)
    if sink.acks.json_name:
        classifier.is_answered_by = partial(answering.is_answered_by, stream.group)
    if (route := plain_route(settings.namespace, stream)) is not None:
        classifier.receive_privately(private_prefix(route, number), route.mark)
        subjects += (private_subject(route, number),)
    # The sink's exclusion is never removed, because messages for an old subject may still be in flight.
    if settings.excluded_subjects:
        classifier.skip_subjects(settings.excluded_subjects.encode())
    subscriptions.set_subjects(subjects)


def listening_rules(replica: ReplicaLog) -> tuple[object, ...]:
    """Return the settings that decide which messages a standby holds. It starts over when they change."""
    stream = replica.stream
    settings = replica.settings
    metadata = replica.metadata
    return (
        stream.partition_subjects(metadata.id),
        stream.refuses_misplaced_keys and (len(stream.partitions), stream.settings.key_from_subject),
        settings.streams.nats_acks,
        settings.streams.concurrency_control,
        metadata.readonly_times,
        metadata.gaps.skips,
        replica.services.answering.shared_acks(stream, metadata.id),
    )


def describe_subscription_errors(replica: ReplicaLog, subscriptions: NatsSubscriptions) -> tuple[str, str]:
    """Return two texts: why NATS refuses the main subject, and why it refuses others.

    That is the partition's first subject or, with `nats-plain`, its private subject. Without that setting,
    the private subject is unused.
    """
    if not (refused := subscriptions.refused):
        return "", ""
    stream = replica.stream
    number = replica.metadata.id
    texts = {subject: f"NATS does not deliver {subject!r}: {why}" for subject, why in refused.items()}
    for subject in (*stream.zero_subjects, *unneeded_subjects(stream, number)):
        texts.pop(subject, None)  # only a notice; see `subject_notices` in `readiness.py`
    route = plain_route(replica.settings.namespace, stream)
    private = texts.pop(private_subject(route, number), "") if route else ""
    is_needed = stream.settings.uses_private_subjects
    first = private if is_needed and private else texts.pop(stream.partition_subject(number), "")
    return first, next(iter(texts.values()), "") + (f"; {len(texts) - 1} more" if len(texts) > 1 else "")


def set_subscription_problems(replica: ReplicaLog, subscriptions: NatsSubscriptions) -> bool:
    """Update a leader's problems from the subjects that NATS refuses, and return whether there are any."""
    first, others = describe_subscription_errors(replica, subscriptions)
    problem = partial(PartitionHealthProblem, StatusCondition.NATS_REFUSED)
    stores = not replica.stream.group  # only in a load-balance group do gRPC publishes pass through NATS
    replica.problems.set(
        PartitionProblemCategory.SUBSCRIPTION, problem(first, stores=stores) if first else None
    )
    replica.problems.set(
        PartitionProblemCategory.MORE_SUBJECTS, problem(others, stores=True) if others else None
    )
    return bool(first or others)
