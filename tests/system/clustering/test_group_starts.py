"""The start of a group, while its members already store positions."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from calls import TIMEOUT, create, publish_many, until
from servers import NO_FAILOVER, Servers

from liftbridge.proto import api_pb2

# Leaders report their offsets only when the file LATE_OFFSETS exists. They first create one with the suffix
# `.asked`.
LATE_OFFSETS = """
import os, pathlib, trio
from liftbridge.broker.api.partition_offsets import PartitionOffsetLookup

bounds_of = PartitionOffsetLookup.bounds_of

async def bounds_later(self, places):
    found, go = await bounds_of(self, places), pathlib.Path(os.environ["LATE_OFFSETS"])
    go.with_suffix(".asked").touch()
    while not go.exists():
        await trio.sleep(0.01)
    return found

PartitionOffsetLookup.bounds_of = bounds_later
"""


def test_start_never_replaces_a_position(tmp_path):
    """The coordinator decides late where the group begins. A member has handled messages meanwhile."""
    go = tmp_path / "go"
    asked = go.with_suffix(".asked")
    servers = Servers(tmp_path, 2, {**NO_FAILOVER, "cursors.stream.partitions": 1}, prepare=LATE_OFFSETS)
    for server in servers.all:
        server.environment = {"LATE_OFFSETS": str(go)}
    with servers, ThreadPoolExecutor(1) as threads:
        api = servers.any_api()
        create(api, "s")
        publish_many(api, "s", [b"x"] * 10)
        coordinators = set()
        for group in ("one", "two"):
            join = api_pb2.JoinConsumerGroupRequest(groupId=group, consumerId="c", streams=["s"])
            joined = api.JoinConsumerGroup(join, timeout=TIMEOUT)
            coordinators.add(joined.coordinator)
            request = api_pb2.FetchConsumerGroupAssignmentsRequest(
                groupId=group,
                consumerId="c",
                epoch=joined.epoch,
                start=api_pb2.GroupStart(position=api_pb2.NEW_ONLY),
            )
            coordinator = servers.named(joined.coordinator).api()
            waiting = threads.submit(coordinator.FetchConsumerGroupAssignments, request, timeout=TIMEOUT)
            until(lambda waiting=waiting: asked.exists() or waiting.done())
            assert not waiting.done(), waiting.result()
            cursors = servers.leader_of("__cursors").api()
            cursor = {"stream": "s", "cursorId": f"__group:{group}"}
            cursors.SetCursor(api_pb2.SetCursorRequest(offset=4, **cursor), timeout=TIMEOUT)
            go.touch()
            waiting.result()
            assert cursors.FetchCursor(api_pb2.FetchCursorRequest(**cursor), timeout=TIMEOUT).offset == 4
            go.unlink()
            asked.unlink()
        assert coordinators == {"s0", "s1"}  # one of them leads the cursors
