"""The starting states of the damage search: a small log with a past, and a victim with a role.

Invariant: the log has several segments and leader epochs. The seed chooses where they begin.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from liftbridge.proto import api_pb2
from virtual_cluster import raw_rpc
from virtual_cluster.calls import all_messages, create, described, isr, poll, poll_for, reassign, rpc, send
from virtual_cluster.cluster import Cluster
from virtual_cluster.damage import Backup, back_up, damage_files
from virtual_cluster.disk import LOGS
from virtual_cluster.faults import restart_supervised
from virtual_cluster.ledger import Ledger
from virtual_cluster.servers import QUIET, choose_leader, leader, start, stop, wait_isr
from virtual_cluster.steps import STREAM, wait_healthy
from virtual_cluster.world import world

# "last-in-sync": the other two replicas have stopped, and the later one has all messages.
# "only-copy": there are two replicas, and the victim alone has acked the last messages.
ROLES = ("leader", "follower", "last-in-sync", "only-copy")
PASTS = ("plain", "truncation", "retention", "compaction", "purge")
SEGMENT_BYTES = 2800  # about eight messages
CLEANER_SECONDS = 1
COMPANION = "companion"
SYNC_SECONDS = 0.01
UNRECORDED_SECONDS = 1.5  # how long an ack may be missing from the manifest, which is written each second
RECORDED_SECONDS = UNRECORDED_SECONDS + 0.1


class DamageSetup:
    """A cluster of three servers with one stream.

    Attributes:
        victim: the server whose files are damaged.
        partner: the replica that has the most messages apart from the victim.
        third: a replica that may be outdated, or a server without a replica.
        harmed: the victim, and any other servers whose files are damaged too.
        backups: earlier states of the data directories of those servers.
        cut_off: the servers that run, but cannot reach the others until `bring_back`.
    """

    def __init__(self, cluster: Cluster, role: str, past: str, harmed: int = 1) -> None:
        self.cluster, self._role, self._past = cluster, role, past
        self.victim, self.partner, self.third = world.choices.sample(("s1", "s2", "s3"), 3)
        self.replicas = [self.victim, self.partner, *(() if role == "only-copy" else (self.third,))]
        self.ledger = Ledger()
        self.harmed = [self.victim, self.third, self.partner][:harmed]
        self.backups: dict[str, list[Backup]] = {name: [] for name in self.harmed}
        self.cut_off: tuple[str, ...] = ()
        self._stream_id = ""
        self._has_companion = False

    def log_of(self, name: str) -> Path:
        return self.cluster.directories[name] / "streams" / self._stream_id / "0"

    async def create(self, *, keyed: bool, needs_middle_segment: bool, min_isr: int = 0) -> None:
        """Form the cluster and fill the log. All replicas are then in sync, and the partner leads."""
        # A truncation begins a segment too, which gives a log of two segments that were never full.
        rolls = needs_middle_segment or self._past != "truncation"
        min_isr = min_isr or {"only-copy": 1, "last-in-sync": world.choices.choice((1, 2, 2))}.get(
            self._role, 2
        )
        settings = {
            "clustering.raft.snapshot.threshold": world.choices.choice((5, 8192)),
            "streams.cleaner.interval": f"{CLEANER_SECONDS}s",
            "streams.compact.min.dirty.percent": 1,
        }
        world.log(f"the victim is {self.victim}, its partner {self.partner}, minIsr {min_isr}; {settings}")
        await self.cluster.form(QUIET | settings)
        await wait_healthy(self.cluster)
        async with self.cluster.client(self.victim) as client:
            await client.create_stream(
                STREAM,
                replication_factor=len(self.replicas),
                min_isr=min_isr,
                durability="standard" if min_isr == 1 else None,  # these cases are about the only copy
                segment_max_bytes=SEGMENT_BYTES if rolls else 1 << 20,
                compact_enabled=self._past == "compaction",
                keyed=keyed,
            )
            self._stream_id = (await client.cluster.contents([STREAM]))[STREAM, 0].stream_id
            if set((await described(self.victim)).replicas) != set(self.replicas):
                await reassign(self.victim, self.replicas)
            await choose_leader(self.cluster, self.victim)
            await self._publish(self.victim, 3)
            old = await self.ledger.publish(self.victim, 20, replacing=self._past == "compaction")
            self._back_up()
            if self._past == "truncation":
                await self._diverge(self.victim)
                await start(self.cluster, self.victim)
                await wait_isr(self.cluster, *self.replicas)
            elif self._past == "retention":
                await client.cluster.edit_stream(STREAM, retention_max_messages=12)
                await trio.sleep(2 * CLEANER_SECONDS)
                await client.cluster.edit_stream(STREAM, retention_max_messages=0)
                first = (await all_messages(self.victim))[0].offset
                assert first, "retention has removed nothing"
                self.ledger.removable = {each for each in self.ledger.acked if each.offset < first}
            elif self._past == "compaction":
                self.ledger.removable = set(old[::2][:-1])
                await poll(
                    lambda: all_messages(self.victim), lambda found: len(found) < len(self.ledger.acked)
                )
                await trio.sleep(CLEANER_SECONDS)
            elif self._past == "purge":
                first, erased = old[7].offset, old[10]
                await client.cluster.purge_stream(STREAM, before_offset=first)
                await client.cluster.delete_message(STREAM, erased.offset, partition=0)
                self.ledger.purged = {erased, *(each for each in self.ledger.acked if each.offset < first)}
        await choose_leader(self.cluster, self.partner)
        for _ in range(2):
            await self._publish(self.partner, world.choices.randint(2, 5))
        await trio.sleep(RECORDED_SECONDS)

    async def assign_role(self, *, paused: bool, outdated_third: bool) -> None:
        """Give the victim its role, and publish the last messages. Some servers may then be down."""
        leading = self.partner if self._role == "follower" else self.victim
        if self._role == "only-copy" and self._past == "truncation":
            await self._diverge(self.partner)  # it still has these messages when the damage happens
        else:
            await choose_leader(self.cluster, leading)
            await self._publish(leading, world.choices.randint(1, 2))
            if self._role == "only-copy" and world.choices.random() < 0.5:
                await self._cut_off_partner()
            elif self._role == "only-copy":
                await stop(self.cluster, self.partner)
            elif self._role == "last-in-sync" or outdated_third:
                await stop(self.cluster, self.third)
        await self._publish(leading, world.choices.randint(1, 2))
        async with self._sharing_syncs():
            await self.ledger.publish(leading, world.choices.randint(2, 3))
        if paused:
            await rpc(leading, "PauseStream", name=STREAM)
        if self._role == "last-in-sync":
            await stop(self.cluster, self.partner)

    def damage(self, name: str, file: str, damage: str) -> None:
        damage_files(self.cluster.directories[name], [self.log_of(name)], file, damage, self.backups[name])

    def bring_back(self, name: str) -> None:
        """Start a server that is down, or reconnect one that is cut off."""
        if name in self.cut_off:
            self.cluster.network.heal(name, *self.cluster.others(name))
        elif not self.cluster.is_alive(name):
            restart_supervised(self.cluster, name)

    async def _cut_off_partner(self) -> None:
        """Unlike one that stops, this partner remembers what is only in its memory."""
        await trio.sleep(0.1)
        self.cut_off = (self.partner,)
        for other in self.cluster.others(self.partner):
            self.cluster.network.refuse(self.partner, other)
            self.cluster.network.refuse(other, self.partner)
        await trio.sleep(3)
        await poll_for({self.victim}, lambda: isr(self.victim))

    async def _publish(self, server: str, count: int) -> None:
        async with self._sharing_syncs():
            await self.ledger.publish(server, count)
        self._back_up()

    async def add_companion(self) -> None:
        """Give the harmed servers a second log, which from now on shares the syncs of all messages."""
        await create(self.victim, COMPANION)
        await reassign(self.victim, self.harmed, COMPANION)
        await poll(lambda: send(self.victim, stream=COMPANION))
        self._has_companion = True
        await self._publish(self.partner, 3)

    @asynccontextmanager
    async def _sharing_syncs(self) -> AsyncIterator[None]:
        """Keep the companion waiting for a sync, so that the harmed servers use their write-ahead logs."""

        async def keep_publishing() -> None:
            request = {"stream": COMPANION, "ackPolicy": api_pb2.NONE}
            async with raw_rpc.open_call(self.victim, "PublishAsync", **request) as call:
                while True:
                    await trio.sleep(SYNC_SECONDS / 2)
                    await call.send(**request)

        if not self._has_companion:
            yield
            return
        for name in self.harmed:
            self.cluster.disks[name].slow_down(SYNC_SECONDS, only=LOGS)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_publishing)
            await trio.sleep(2 * SYNC_SECONDS)
            yield
            nursery.cancel_scope.cancel()
        for name in self.harmed:
            self.cluster.disks[name].repair()

    def _back_up(self) -> None:
        for name, backups in self.backups.items():
            backups.append(back_up(self.cluster.directories[name]))

    async def _diverge(self, name: str) -> None:
        """Kill the leader when it has messages that are never committed, and wait for its successor."""
        await trio.sleep(0.1)
        self.cluster.network.cut(name, *self.cluster.others(name))
        await self.ledger.publish_uncommitted(name, 3)
        self._back_up()
        self.cluster.kill(name)
        await trio.sleep(3)
        await leader(self.cluster)
        self.cluster.network.heal(name, *self.cluster.others(name))  # only now, because it delivers them
