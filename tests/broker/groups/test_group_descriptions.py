"""The size of the response of `DescribeGroups` is bounded."""

import uuid
from types import SimpleNamespace
from unittest.mock import AsyncMock

from liftbridge.broker.cursors.listing import TOO_MANY_POSITIONS, ConsumerGroupPositions
from liftbridge.broker.groups import admin
from liftbridge.core.metadata.model import StreamSettings
from liftbridge.core.metadata.operations import CreateStreamOperation
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.metadata.state import ClusterState
from liftbridge.proto import cluster_pb2


async def test_partitions_without_a_position_count_towards_the_limit(monkeypatch):
    monkeypatch.setattr(admin, "MAX_POSITIONS", 20)
    state, placed = ClusterState(), (ReplicaPlacement(("a",), "a"),) * 10
    state.apply(1, CreateStreamOperation("s", "s", "", uuid.UUID(int=1), 1, StreamSettings(), placed))
    stored = ConsumerGroupPositions({group: {("s", 0): 5} for group in "abc"})
    others = AsyncMock()
    others.of_groups.return_value = stored
    others.bounds.return_value = others.after.return_value = others.held_in_groups.return_value = {}
    groups = admin.GroupAdmin(SimpleNamespace(state=state), *[others] * 6)
    response = await groups.describe(cluster_pb2.DescribeGroupsRequest())
    assert [(each.group, len(each.positions)) for each in response.groups] == [("a", 10), ("b", 10)]
    assert response.incomplete == TOO_MANY_POSITIONS
