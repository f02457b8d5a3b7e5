"""Decides how many copies a stream has at least: the setting `durability`, and the replicas of dead letters.

A stream with the durability `replicated` has three replicas or more and a minimum ISR of 2 or more, and its
LEADER acks wait for the commit. A stream stores the setting when it is created, so it means the same on every
server, whatever their configurations say later. A stream that stores none is `standard`.

Invariants:
- The state machine applies `guarantees_for` to each creation and edit, so no proposer can give a replicated
  stream a minimum ISR of 1.
- The controller adds replicas to a stream that has fewer than `least_replicas`, and an operator cannot remove
  any below that number (`moves.py`).
- A client's new stream is refused rather than created with a single copy. Copies and dead letters must not
  wait for more servers, so they begin with the servers that there are.
- Nobody can edit an internal stream, so the controller makes it replicated once it has enough replicas.

Tests: tests/core/metadata/test_durability.py, tests/virtual/test_virtual_durability.py.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace

from liftbridge.core.metadata.model import DurabilitySettings, StreamRecord, StreamSettings
from liftbridge.core.metadata.validation import dead_letter_namespace
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX, RESERVED_NAMES
from liftbridge.protocol.reasons import Reason
from liftbridge.protocol.stream_settings import REPLICATED
from liftbridge.util.formatting import counted

REPLICAS = 3
MIN_ISR = 2


def guarantees_for(settings: StreamSettings, guarantees: DurabilitySettings) -> DurabilitySettings:
    """Return `guarantees` with the minimum ISR that the durability in `settings` requires."""
    if settings.is_replicated and guarantees.min_isr < MIN_ISR:
        return replace(guarantees, min_isr=MIN_ISR)
    return guarantees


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


def least_replicas(streams: Mapping[str, StreamRecord], stream: StreamRecord) -> int:
    """Return the number of replicas that each partition of a stream has once there are enough servers."""
    source = source_of_dead_letters(streams, stream.name, stream.subject)
    return max(REPLICAS if stream.settings.is_replicated else 1, source.replication_factor if source else 1)


def missing_replicas(streams: Mapping[str, StreamRecord]) -> dict[str, int]:
    """Return the number of replicas to grow to, by the name of each stream that has too few."""
    wanted = {}
    for name, stream in streams.items():
        least = least_replicas(streams, stream)
        if stream.wanted_replicas or (least > 1 and stream.fewest_replicas < least):
            wanted[name] = max(least, stream.wanted_replicas)
    return wanted


def replicas_at_creation(requested: int, serving: int) -> int:
    """Return the replication factor of a new replicated stream, given the brokers that accept replicas.

    Larger factors, -1 for all brokers and invalid ones remain for `resolve_replication_factor`.
    """
    return min(REPLICAS, serving) if 0 <= requested <= REPLICAS else requested


def check_servers(name: str, members: int, serving: int) -> None:
    """Raise FAILED_PRECONDITION if a new stream could not be replicated as its durability promises.

    `members` counts the brokers of the cluster, and `serving` those that accept replicas now. Two of them are
    enough, so that streams can be created during a rolling restart. The third replica is added afterwards.
    """
    if members < REPLICAS:
        cause = f"needs {REPLICAS} servers, and the cluster has {members}; add servers"
    elif serving < MIN_ISR:
        cause = f"needs {MIN_ISR} servers that are neither down nor drained; start them or end their drains"
    else:
        return
    raise MetadataError(
        Reason.FAILED_PRECONDITION,
        f"stream {name!r} was not created, because the durability `replicated` {cause}, or create the "
        "stream with `--durability standard`",
    )


def check_shrinking(streams: Mapping[str, StreamRecord], stream: StreamRecord, replicas: int) -> None:
    """Raise FAILED_PRECONDITION if a stream may not shrink to this number of replicas."""
    if replicas >= least_replicas(streams, stream):
        return
    source = source_of_dead_letters(streams, stream.name, stream.subject)
    if source is not None and replicas < source.replication_factor:
        text = (
            f"stream {stream.name!r} holds the dead letters of {source.name!r} and follows its "
            f"{source.replication_factor} replicas; `liftbridge cluster replicas {source.name} {replicas}` "
            "changes both"
        )
    else:
        text = (
            f"stream {stream.name!r} has the durability `replicated`, which keeps {REPLICAS} replicas; to "
            f"have fewer, first run `liftbridge stream edit {stream.name} --durability standard`"
        )
    raise MetadataError(Reason.FAILED_PRECONDITION, text)


# -- settings --------------------------------------------------------------------------------------------


def chosen_durability(requested: str | None, default: str | None, source: StreamRecord | None) -> str | None:
    """Return the durability that a new stream stores. `source` is the stream whose dead letters it holds.

    `standard` is stored only as an explicit opt-out, which backups and mirrors then keep.
    """
    if requested is not None:
        return requested
    if source is not None:
        return source.settings.durability
    return REPLICATED if default == REPLICATED else None


def internal_streams_to_replicate(streams: Mapping[str, StreamRecord]) -> list[StreamRecord]:
    """Return the internal streams that a controller with the durability `replicated` has yet to edit.

    One with fewer replicas stays as it is, because a minimum ISR of 2 would stop it during every restart.
    """
    internal = filter(None, map(streams.get, sorted(RESERVED_NAMES)))
    return [each for each in internal if not each.settings.is_replicated and each.fewest_replicas >= REPLICAS]


def check_edit(stream: StreamRecord, changes: StreamSettings) -> None:
    """Raise INVALID_ARGUMENT if an edit would leave a stream replicated in name only."""
    if (changes.durability or stream.settings.durability) != REPLICATED:
        return
    if changes.min_isr is not None and 0 < changes.min_isr < MIN_ISR:
        raise invalid(
            f"minIsr {changes.min_isr} is too low for stream {stream.name!r}, whose durability `replicated` "
            f"needs {MIN_ISR}; to accept a single copy of a message, also give `--durability standard`"
        )
    if not stream.settings.is_replicated and stream.fewest_replicas < REPLICAS:
        raise invalid(
            f"the durability `replicated` needs {REPLICAS} replicas, and stream {stream.name!r} has "
            f"{stream.fewest_replicas}; add replicas first with "
            f"`liftbridge cluster replicas {stream.name} {REPLICAS}`"
        )


def shortfalls(stream: StreamRecord, chosen: str | None) -> Iterator[str]:
    """Yield a warning for each part of the durability `chosen` that a new stream does not have yet."""
    if chosen != REPLICATED:
        return
    is_short = stream.fewest_replicas < REPLICAS
    replicas = counted(stream.fewest_replicas, "replica")
    if not stream.settings.is_replicated:
        growth = f"`liftbridge cluster replicas {stream.name} {REPLICAS}` and " if is_short else ""
        yield (
            f"stream {stream.name!r} has {replicas}, but its LEADER acks do not wait for the commit, because "
            "the upgrade of the cluster is not finished; publish with the ack policy ALL, and after the "
            f"upgrade run {growth}`liftbridge stream edit {stream.name} --durability replicated`"
        )
    elif is_short:
        yield (
            f"stream {stream.name!r} has {replicas}, because too few servers accept replicas; it grows to "
            f"{REPLICAS} as soon as more do"
        )
