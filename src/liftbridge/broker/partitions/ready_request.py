"""The request that a server answers when it has applied some metadata, and the named partitions are ready.

`readiness.py` serves it. It is declared here because `reading`, which that module depends on, sends it too.
"""

from __future__ import annotations

from collections.abc import Iterable

from liftbridge.broker.requests import TEXT, PeerRequest
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.state import ClusterState
from liftbridge.proto import internal_pb2

# The answer has warnings for the user, one per line.
READY = PeerRequest("partitions.settled", internal_pb2.AwaitPartitions, TEXT)


def about_partitions(
    state: ClusterState, stream: StreamRecord, partition_ids: Iterable[int]
) -> internal_pb2.AwaitPartitions:
    """Return a question about partitions, whose receiver first applies the metadata that `state` has."""
    return internal_pb2.AwaitPartitions(
        stream_id=stream.stream_id.bytes, partitions=partition_ids, applied=state.applied_index
    )
