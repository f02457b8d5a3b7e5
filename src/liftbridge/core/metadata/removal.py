"""Checks whether a server can be removed for good, and explains what prevents or delays its removal.

Each of its replicas must move to another server, and a server can have only one replica of a partition. Each
partition therefore needs enough servers that accept replicas. Internal streams may shrink instead, because no
user has chosen their replica count. A new replica copies from the leader, so the partition also needs a
leader.

Pure functions of the state.

Invariant: `check_removal` runs when the operation is applied, so all releases in a cluster must reach the
same decision, and changing its conditions needs a feature level. `hindrance` is only informational, and may
report more.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence

from liftbridge.core.metadata.broker_operations import BrokerMaintenanceFlag, SetMaintenanceFlagOperation
from liftbridge.core.metadata.brokers import BrokerRegistry, BrokerState
from liftbridge.core.metadata.elections import is_recoverable
from liftbridge.core.metadata.model import PartitionRecord, StreamRecord
from liftbridge.core.metadata.validation import RESERVED_NAMES
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason

# The maximum number of streams, and of partitions per stream, that an error message lists.
MAX_LISTED_NAMES = 20

_Replica = tuple[StreamRecord, PartitionRecord]


def check_removal(
    operation: SetMaintenanceFlagOperation, streams: Iterable[StreamRecord], brokers: BrokerRegistry
) -> None:
    """Raise FAILED_PRECONDITION if the operation removes a server whose replicas cannot move elsewhere."""
    if operation.mark is not BrokerMaintenanceFlag.REMOVED or operation.end:
        return
    broker = operation.broker
    streams = list(streams)
    if lack_of_brokers(broker, streams, brokers) or any(
        _has_no_candidate(broker, partition, brokers) for _, partition in _held(broker, streams)
    ):
        raise refusal(broker, hindrance(broker, streams, brokers))


def refusal(broker: str, reason: str) -> MetadataError:
    return MetadataError(Reason.FAILED_PRECONDITION, f"broker {broker!r} cannot be removed: {reason}")


def hindrance(broker: str, streams: Iterable[StreamRecord], brokers: BrokerRegistry) -> str:
    """Return why the removal of a server could not complete, or "" if nothing prevents it."""
    streams = list(streams)
    reasons = (lack_of_brokers(broker, streams, brokers), _lack_of_leaders(broker, streams, brokers))
    return ". Also, ".join(filter(None, reasons)) or _lack_of_followers(broker, streams, brokers)


def lack_of_brokers(broker: str, streams: Collection[StreamRecord], brokers: BrokerRegistry) -> str:
    """Return an error text if the remaining servers are too few for some stream's replicas, else ""."""
    members = [each for each in brokers.by_id.values() if each.state is not BrokerState.REMOVED]
    # An internal stream may have fewer replicas than the minimum ISR, and then commits only while all are in
    # sync. Earlier releases refused that, and their journals have to be replayed with the same result.
    upgraded = all(each.feature_level >= FeatureLevel.SHRINKING for each in members if each.id != broker)
    crowded: dict[str, tuple[PartitionRecord, int]] = {}
    for stream, partition, possible in _with_places(broker, streams, brokers):
        least = len(partition.target)
        if stream.name in RESERVED_NAMES:
            least = min(least, 1 if upgraded else max(1, stream.guarantees.min_isr))
        if possible < least:
            crowded.setdefault(stream.name, (partition, possible))
    if not crowded:
        return ""
    name, (partition, possible) = next(iter(crowded.items()))
    others = f" (also for {_format_names(list(crowded)[1:])})" if len(crowded) > 1 else ""
    remedies = ["start another server"]
    for member in members:
        if member.id != broker and not member.removing and not member.serves:
            ended = f"run `liftbridge cluster drain {member.id} --end`"
            remedies.append(ended if member.drained else f"start {member.id}")
    if possible and name in RESERVED_NAMES:
        remedies.append(
            "upgrade all servers, so that the stream can have fewer replicas than "
            "clustering.min.insync.replicas"
        )
    elif possible:
        remedies.append(f"lower the replica count with `liftbridge cluster replicas {name} {possible}`")
    return (
        f"partition {partition.id} of stream {name!r} has {len(partition.target)} replicas, and without "
        f"this broker there are too few brokers for them{others}; {', or '.join(remedies)}"
    )


def _with_places(
    broker: str, streams: Iterable[StreamRecord], brokers: BrokerRegistry
) -> Iterator[tuple[StreamRecord, PartitionRecord, int]]:
    """Yield a server's partitions, each with the number of other servers that could hold a replica."""
    places = {each.id for each in brokers.by_id.values() if each.serves}
    going = {each.id for each in brokers.by_id.values() if each.removing} | {broker}
    for stream, partition in _held(broker, streams):
        yield stream, partition, len(places.union(partition.target) - going)


def stranded(broker: str, streams: Iterable[StreamRecord], brokers: BrokerRegistry) -> list[_Replica]:
    """Return the partitions that cannot elect a leader without this server, except by losing messages.

    Partitions that are only waiting for other servers are excluded.
    """
    return [
        (stream, partition)
        for stream, partition in _held(broker, streams)
        if _is_stuck(partition, brokers) and broker in (_awaited(partition, brokers) or (broker,))
    ]


def _lack_of_leaders(broker: str, streams: Sequence[StreamRecord], brokers: BrokerRegistry) -> str:
    if affected := stranded(broker, streams, brokers):
        awaited = sorted({each for _, partition in affected for each in _awaited(partition, brokers)})
        start = f"start {' or '.join(awaited)}, or " if awaited else ""
        rest = " (`liftbridge cluster status` lists them)" if len(affected) > MAX_LISTED_NAMES else ""
        return (
            f"no running server has a complete replica of {_partitions(affected)}{rest}; {start}give up "
            f"the messages that the running servers lack with `liftbridge cluster remove {broker} "
            "--accept-loss`"
        )
    for stream, partition in _held(broker, streams):
        what = f"partition {partition.id} of stream {stream.name!r} has no leader to copy from"
        if _is_stuck(partition, brokers):
            return f"{what}; {_start_or_remove(_awaited(partition, brokers)[0])} first"
        if _has_no_candidate(broker, partition, brokers):
            return f"{what}, and one is being elected; try again"
    return ""


def _lack_of_followers(broker: str, streams: Iterable[StreamRecord], brokers: BrokerRegistry) -> str:
    for stream, partition in _held(broker, streams):
        staying = [each for each in partition.target if each != broker]
        down = [each for each in staying if brokers.known_dead(each) and not brokers.by_id[each].removing]
        if down and len(partition.target) - len(down) < partition.required_isr(stream.guarantees):
            return (
                f"partition {partition.id} of stream {stream.name!r} would have too few in-sync replicas "
                f"while {down[0]} is down; {_start_or_remove(down[0])}"
            )
    return ""


def _start_or_remove(broker: str) -> str:
    return f"start {broker}, or run `liftbridge cluster remove {broker}`"


def _held(broker: str, streams: Iterable[StreamRecord]) -> Iterator[_Replica]:
    return ((stream, each) for stream in streams for each in stream.partitions if broker in each.replicas)


def _has_no_candidate(broker: str, partition: PartitionRecord, brokers: BrokerRegistry) -> bool:
    """Whether a partition has no leader, and no running server other than `broker` could be elected."""
    return not partition.leader and not any(
        brokers.alive(each) for each in (*partition.elr, *partition.last_known) if each != broker
    )


def _is_stuck(partition: PartitionRecord, brokers: BrokerRegistry) -> bool:
    """Whether a partition has no leader, and the running servers will not elect one by themselves."""
    return not (
        partition.leader or any(map(brokers.alive, partition.elr)) or is_recoverable(partition, brokers)
    )


def _awaited(partition: PartitionRecord, brokers: BrokerRegistry) -> Sequence[str]:
    """Return the servers that are down and may have all messages of a partition."""
    return [each for each in partition.elr or partition.last_known if not brokers.alive(each)]


def _partitions(replicas: Iterable[_Replica]) -> str:
    by_stream: dict[str, list[str]] = {}
    for stream, partition in replicas:
        by_stream.setdefault(stream.name, []).append(str(partition.id))
    return _format_names(
        [
            f"stream {name!r} (partition{'s' * (len(ids) > 1)} {_format_names(ids)})"
            for name, ids in by_stream.items()
        ]
    )


def _format_names(names: Sequence[str]) -> str:
    more = len(names) - MAX_LISTED_NAMES
    return ", ".join(names[:MAX_LISTED_NAMES]) + (f" and {more} more" if more > 0 else "")
