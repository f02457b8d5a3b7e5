"""Decides how many copies a stream has, and how many of them must have a message before it is acked.

Every stream is replicated unless it has the durability `standard`. Its acks wait for the commit, and from
three replicas on, a commit needs a majority. A stream that names no replication factor gets three replicas.

Below `FeatureLevel.SAFE_DEFAULTS`, the metadata has neither a majority nor a wanted number of replicas.
There, the stored durability `replicated` stands for three replicas and a minimum ISR of 2, as in release
0.9.0. Finishing the upgrade converts all streams (`upgraded`).

Invariants:
- The state machine applies `guarantees_for` to each creation and edit, so no proposer can give a replicated
  stream less than a majority.
- A new stream that names no factor begins with the servers that there are, and the controller adds the
  `missing_replicas` later (`moves.py`). Once three servers have joined, such a stream never begins with a
  single replica, unless it is internal or has the durability `standard`.
- A replica is eligible to lead (`elr`) only while nothing can be committed without it. A lower minimum ISR
  therefore ends its eligibility if the ISR can then commit.

Tests: tests/core/metadata/test_durability.py, tests/virtual/test_virtual_durability.py.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from liftbridge.core.metadata.elections import set_isr
from liftbridge.core.metadata.model import DurabilitySettings, PartitionRecord, StreamRecord, StreamSettings
from liftbridge.core.metadata.validation import dead_letter_namespace
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX
from liftbridge.protocol.reasons import Reason
from liftbridge.protocol.stream_settings import REPLICATED

REPLICAS = 3


# -- commits ---------------------------------------------------------------------------------------------


def guarantees_for(
    settings: StreamSettings, guarantees: DurabilitySettings, level: int
) -> DurabilitySettings:
    """Return `guarantees` with what the durability in `settings` requires at a feature level."""
    if level >= FeatureLevel.SAFE_DEFAULTS:
        return replace(guarantees, majority=settings.is_replicated)
    return _with_min_isr_of_two(guarantees) if settings.durability == REPLICATED else guarantees


def while_servers_are_away(
    settings: StreamSettings, guarantees: DurabilitySettings, replicas: int
) -> DurabilitySettings:
    """Return the guarantees of a new stream that would have `replicas` if no server were down or drained.

    Two replicas need no majority, so one of them could otherwise ack alone until the third is back.
    """
    return _with_min_isr_of_two(guarantees) if _needs_majority(settings, replicas) else guarantees


def check_serving(settings: StreamSettings, replicas: int, serving: int) -> None:
    """Raise UNAVAILABLE if such a stream would begin with a single replica, which always acks alone."""
    if _needs_majority(settings, replicas) and serving < 2:
        raise MetadataError(
            Reason.UNAVAILABLE,
            "a new stream needs two servers that are neither down nor drained, so that it acks no message "
            "with a single copy; start the other servers or end their drains, or accept single copies with "
            "`--durability standard`",
        )


def _needs_majority(settings: StreamSettings, replicas: int) -> bool:
    return settings.is_replicated and replicas >= REPLICAS


def _with_min_isr_of_two(guarantees: DurabilitySettings) -> DurabilitySettings:
    return replace(guarantees, min_isr=max(guarantees.min_isr, 2))


def with_guarantees(index: int, stream: StreamRecord, guarantees: DurabilitySettings) -> StreamRecord:
    """Return the stream after the operation at `index` has changed its guarantees."""

    def adjusted(partition: PartitionRecord) -> PartitionRecord:
        after = set_isr(partition, partition.isr, guarantees)
        return partition if after == partition else after._replace(epoch=index)

    return replace(stream, guarantees=guarantees, partitions=tuple(map(adjusted, stream.partitions)))


def upgraded(index: int, stream: StreamRecord) -> StreamRecord:
    """Return a stream after the operation at `index` has put `FeatureLevel.SAFE_DEFAULTS` into effect."""
    if stream.fewest_replicas < (least := least_before_upgrade(stream)):
        stream = replace(stream, wanted_replicas=max(stream.wanted_replicas, least))
    guarantees = guarantees_for(stream.settings, stream.guarantees, FeatureLevel.SAFE_DEFAULTS)
    return with_guarantees(index, stream, guarantees)


def check_edit(stream: StreamRecord, changes: StreamSettings) -> None:
    """Raise INVALID_ARGUMENT if an edit asks for a minimum ISR that the durability would overrule."""
    is_replicated = (changes if changes.durability else stream.settings).is_replicated
    least = DurabilitySettings(majority=is_replicated).min_isr_of(stream.fewest_replicas)
    if changes.min_isr and changes.min_isr < least:
        raise invalid(
            f"minIsr {changes.min_isr} is too low for stream {stream.name!r}, which needs {least} of its "
            f"{stream.fewest_replicas} replicas; to accept fewer copies of a message, also give "
            "`--durability standard`"
        )


# -- dead letters ----------------------------------------------------------------------------------------


def source_of_dead_letters(
    streams: Mapping[str, StreamRecord], name: str, subject: str
) -> StreamRecord | None:
    """Return the stream whose dead letters a stream holds, or None if a user has chosen its subject."""
    if dead_letter_namespace(name, subject) is None:
        return None
    return streams.get(name.removesuffix(DEAD_LETTER_SUFFIX))


def dead_letters_of(streams: Mapping[str, StreamRecord], name: str) -> StreamRecord | None:
    """Return the dead-letter stream that follows the stream `name`, if it exists."""
    dead = streams.get(name + DEAD_LETTER_SUFFIX)
    return dead if dead is not None and dead_letter_namespace(dead.name, dead.subject) else None


# -- replicas --------------------------------------------------------------------------------------------


def named_factor(requested: int, durability: str | None) -> int:
    """Return the replication factor that a request has chosen, or 0 for none.

    Some clients send a factor of 1 when their user has chosen none. It therefore does not count if the
    request or the server's configuration names the durability `replicated`.
    """
    return 0 if requested == 1 and durability == REPLICATED else requested


def least_before_upgrade(stream: StreamRecord) -> int:
    """Return the number of replicas that a stream's durability stands for until the upgrade is finished."""
    return REPLICAS if stream.settings.durability == REPLICATED and not stream.guarantees.majority else 1


def wanted_after_edit(stream: StreamRecord, changes: StreamSettings, level: int) -> int:
    """Return `wanted_replicas` after an edit. Naming `replicated` overrules a single replica."""
    if level < FeatureLevel.SAFE_DEFAULTS or named_factor(stream.replication_factor, changes.durability):
        return stream.wanted_replicas
    return REPLICAS


def missing_replicas(streams: Mapping[str, StreamRecord]) -> dict[str, int]:
    """Return the number of replicas to grow to, by the name of each stream that has too few."""
    wanted = {}
    for name, stream in streams.items():
        source = source_of_dead_letters(streams, name, stream.subject)
        least = max(least_before_upgrade(stream), source.replication_factor if source else 1)
        if stream.wanted_replicas or (least > 1 and stream.fewest_replicas < least):
            wanted[name] = max(least, stream.wanted_replicas)
    return wanted


def check_shrinking(streams: Mapping[str, StreamRecord], stream: StreamRecord, replicas: int) -> None:
    """Raise FAILED_PRECONDITION if the controller would undo a change to this number of replicas."""
    source = source_of_dead_letters(streams, stream.name, stream.subject)
    if source is not None and replicas < source.replication_factor:
        text = (
            f"stream {stream.name!r} holds the dead letters of {source.name!r} and follows its "
            f"{source.replication_factor} replicas; `liftbridge cluster replicas {source.name} {replicas}` "
            "changes both"
        )
    elif replicas < least_before_upgrade(stream):
        text = (
            f"stream {stream.name!r} keeps {REPLICAS} replicas while the upgrade of the cluster is not "
            "finished; first run `liftbridge cluster upgrade finish`"
        )
    else:
        return
    raise MetadataError(Reason.FAILED_PRECONDITION, text)
