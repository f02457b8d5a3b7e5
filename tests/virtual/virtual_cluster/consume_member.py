"""A member of a group that reads `STREAM` with `Consume`, and the replica from which it is served."""

import trio

from liftbridge.proto.api_pb2 import ConsumeResponse
from virtual_cluster import raw_rpc, servers
from virtual_cluster.calls import poll_for
from virtual_cluster.group_log import replica_of
from virtual_cluster.raw_rpc import CallEndedError
from virtual_cluster.steps import STREAM
from virtual_cluster.world import world


class Member:
    """One call, which commits each response at once. Its records begin when `may_start` is set."""

    def __init__(self, cluster, server, group="g", *, waits=False, **settings):
        self.server = server
        self.records, self.gaps, self.end = [], [], None
        self.partitions = set()
        self.may_start = trio.Event()
        if not waits:
            self.may_start.set()
        cluster.tasks.start_soon(
            self._run, {"groupId": group, "consumerId": "c", "streams": [STREAM]} | settings
        )

    @property
    def offsets(self):
        return [record.offset for record in self.records]

    async def _run(self, settings):
        try:
            async with raw_rpc.open_call(self.server, "Consume", open=settings) as call:
                while True:
                    response = await call.receive()
                    self.records += response.records
                    if response.kind == ConsumeResponse.GAP:
                        self.gaps.append((response.gapFirst, response.gapNext))
                    elif response.kind in (ConsumeResponse.ASSIGNED, ConsumeResponse.REVOKED):
                        self.partitions ^= {response.partition}
                        await self.may_start.wait()
                    await call.send(commit=response.id)
        except CallEndedError as error:
            world.log(f"its call ends with {error!r}", "member")
            self.end = error

    async def expect(self, offsets):
        await poll_for(list(offsets), lambda: self.offsets)


async def wait_source(cluster, source):
    """Wait until `source` is the only replica with a reader."""

    def sources():
        return [
            name for name in servers.running(cluster) if getattr(replica_of(cluster, name), "subscribers", 0)
        ]

    await poll_for([source], sources)
