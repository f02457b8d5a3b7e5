"""Judges how a cluster has dealt with damaged files, only by what clients, operators and the files show.

A finding begins with its kind:

    lost         an acked message that a disk still had is not served, and no disk has it any more
    unserved     the same, but a disk still has it
    reused       an acked offset was given to another message
    uncommitted  a message is served that was never committed
    returned     a purged or erased message is served
    differ       two replicas serve different messages
    unhealthy    the cluster does not recover by itself, or a replica cannot lead
    unrepaired   a paused partition is not repaired
    kept         the files of a former replica stay
    silent       the only copy of a message is gone, but a reader or the status does not say so
    promised     the status promises a copy that no server has

No design can prevent two losses, so they are excused:

- The only copy of the last messages was destroyed with every record of them, because the manifest was damaged
  too or they were acked within `UNRECORDED_SECONDS` before a kill. They may vanish silently.
- Messages acked within that time before a kill are gone from the other servers, one of which cannot notice
  that, and their holder is late. It may truncate them, if it keeps their bytes in a directory `*.truncated`
  and logs a warning with the name. If it knows that they are committed, it must keep them until an operator
  has followed the advice of the status.

The offsets of excused messages may be used again.
"""

from __future__ import annotations

import io
import re
import shutil
from collections.abc import Callable, Collection, Iterable
from contextlib import redirect_stderr, redirect_stdout, suppress
from dataclasses import dataclass, field
from typing import Any

import trio

from liftbridge.admin.health import problems_of, reasons
from liftbridge.cli.logs import log as log_command
from liftbridge.client import Client, LiftbridgeError, StatusCode
from liftbridge.proto import api_pb2
from liftbridge.protocol.reasons import DAMAGED_OFFSETS_TRAILER
from virtual_cluster import servers
from virtual_cluster.calls import described, rpc, subscription
from virtual_cluster.damage_setup import CLEANER_SECONDS, UNRECORDED_SECONDS, DamageSetup
from virtual_cluster.faults import restart_supervised
from virtual_cluster.ledger import Message, intact_messages, offsets_of
from virtual_cluster.raw_rpc import CallEndedError
from virtual_cluster.steps import STREAM
from virtual_cluster.world import world

RECOVERY_SECONDS = 45  # a reader waits 30 s for a repair
PROMISE = re.compile("will be copied|are asked for them")
FAILURES = (CallEndedError, ConnectionError, LiftbridgeError)


@dataclass
class Reading:
    """What a reader got, who continued after each DATA_LOSS."""

    served: set[Message] = field(default_factory=set)
    reported: list[range] = field(default_factory=list)

    def unreported(self, messages: set[Message]) -> set[Message]:
        missing = messages - self.served
        return {each for each in missing if not any(each.offset in offsets for offsets in self.reported)}


class DamageChecks:
    """Create it right after the damage, because it notes what the disks have then.

    Arguments:
        killed_at: when the harmed servers were killed, if that was before the damage.
        outvoted: the servers that an election may do without, because another one can overlook its damage.
        written_ahead: the messages that the victim has in an intact write-ahead log.
    """

    def __init__(
        self,
        setup: DamageSetup,
        *,
        killed_at: float | None,
        manifest_damaged: bool,
        outvoted: Collection[str] = (),
        written_ahead: Iterable[Message] = (),
    ) -> None:
        self._setup, self._cluster, self._ledger = setup, setup.cluster, setup.ledger
        self._findings: dict[str, str] = {}  # the first of each kind
        self._stage = ""
        self._client: Client
        required = self._ledger.required
        held = {name: intact_messages(setup.log_of(name)) & required for name in self._cluster.names}
        held[setup.victim] |= required.intersection(written_ahead)
        unrecorded = {
            message
            for message, acked_at in self._ledger.acked.items()
            if killed_at is not None and killed_at - acked_at < UNRECORDED_SECONDS
        }
        surviving = set().union(*held.values())
        self._destroyed = required - surviving
        last = {each for each in self._destroyed if all(other < each for other in surviving)}
        self._forgotten = last if manifest_damaged else last & unrecorded
        self._truncatable: set[Message] = set()
        self._saved: set[Message] = set()  # by an operator, from a replica that refused to truncate them
        for late in outvoted:
            prompt = set().union(*(held[name] for name in self._cluster.others(late)))
            self._truncatable |= {each for each in held[late] & unrecorded if all(x < each for x in prompt)}
        for name, messages in held.items():
            world.log(f"{name} has the offsets {offsets_of(messages) or 'none'}")
        if excused := self._forgotten | self._truncatable:
            world.log(f"the loss of the offsets {offsets_of(excused)} may be excused")

    async def read_through_damage(self) -> None:
        """Let the running victim notice the damage. It may fail, but must serve nothing wrong."""
        reading = Reading()
        with trio.move_on_after(2), suppress(*FAILURES):
            await self._read(self._setup.victim, reading, readISRReplica=True)
        self._check_served(self._setup.victim, reading)

    async def wait_departed(self) -> None:
        """Wait until only the replicas have files of the partition."""
        logs = [self._setup.log_of(name) for name in self._cluster.names if name not in self._setup.replicas]

        async def are_gone() -> bool:
            return not any(log.exists() for log in logs)

        if not await self._eventually(are_gone):
            self._find("kept", ", ".join(str(log) for log in logs if log.exists()))

    async def finish(self, *, paused: bool, detectable: bool) -> None:
        """Check the recovery, now that all servers are started, and fail if there is any finding.

        Arguments:
            detectable: whether a start can notice the damage without reading all segments.
        """
        async with self._cluster.client() as self._client:
            await self._check_recovery(paused=paused, detectable=detectable)
        self._check_acks()
        self._check_disks()
        if "unhealthy" in self._findings and "lost" not in self._findings:
            # An operator would try this, and it must not make things worse.
            self._stage = f"after a restart of {self._setup.partner}, "
            restart_supervised(self._cluster, self._setup.partner)
            await trio.sleep(5)
            self._check_disks()
        assert not self._findings, "; ".join(f"{kind}: {text}" for kind, text in self._findings.items())

    async def _check_recovery(self, *, paused: bool, detectable: bool) -> None:
        if paused:
            if not self._destroyed:
                await self._check_paused_repair(detectable=detectable)
            await self._eventually(self._resume, 5)  # without a leader, a later read resumes it
        if self._truncatable:
            await self._resolve_conflict()
        if self._destroyed and await self._check_loss_is_reported():
            await self._accept_losses()
        if not await self._check_health():
            return
        readings = []
        for name in self._setup.replicas:
            if (reading := await self._check_as_leader(name)) is None:
                return
            readings.append(reading.served & self._destroyed)
        if any(each != readings[0] for each in readings):
            self._find("differ", f"only some replicas serve the offsets {offsets_of(self._destroyed)}")
        await self._check_health()

    # The stages.

    async def _check_paused_repair(self, *, detectable: bool) -> None:
        def lacking() -> dict[str, str]:
            logs = {name: intact_messages(self._setup.log_of(name)) for name in self._setup.replicas}
            missing = {name: self._expected() - messages for name, messages in logs.items()}
            return {name: offsets_of(messages) for name, messages in missing.items() if messages}

        async def is_repaired() -> bool:
            return await self._is_healthy() and not (detectable and lacking())

        if not await self._eventually(is_repaired):
            self._find("unrepaired", f"while paused, {lacking()} are missing: {await self._status_text()}")
        elif not (await described(self._setup.victim)).paused:
            self._find("unrepaired", "the repair has resumed the partition")

    async def _resume(self) -> bool:
        async with subscription(await self._leader(), resume=True):
            return True

    async def _check_loss_is_reported(self) -> bool:
        """Check what readers and the status say of the destroyed messages. Return whether any is given up."""
        known = self._destroyed - self._forgotten
        if not known and await self._eventually(self._is_healthy, 15):
            return False
        reading, server = None, ""

        async def serves_the_rest() -> bool:
            nonlocal reading, server
            await self._read(server := await self._leader(), attempt := Reading(), resume=True)
            reading = attempt
            return self._expected() & self._on_disks() <= reading.served

        await self._eventually(serves_the_rest, 2 * RECOVERY_SECONDS)
        if reading is None:
            self._find("unserved", f"no reader gets the intact messages: {await self._status_text()}")
            return True
        self._check_served(server, reading)
        self._check_complete(server, reading)
        if silent := reading.unreported(known):
            self._find("silent", f"{server} skips the offsets {offsets_of(silent)} without DATA_LOSS")
        if self._destroyed <= reading.served:  # the server has recovered them from a damaged segment
            return not await self._eventually(self._is_healthy, 15)

        async def admits_loss() -> bool:
            return not await self._is_healthy() and not PROMISE.search(await self._status_text())

        if known and not await self._eventually(admits_loss):
            text = await self._status_text()
            self._find(
                "promised" if PROMISE.search(text) else "silent", f"{offsets_of(known)} are gone: {text}"
            )
        return True

    async def _wait_for_advice(self, command: str) -> list[str]:
        """Return the servers whose advice in the status has `command`, or none if all is well."""
        advised: list[str] = []

        async def has_settled() -> bool:
            partitions = (await self._client.cluster.status()).troubled
            problems = (each for partition in partitions for each in partition.problems)
            advised[:] = [each.broker for each in problems if command in each.advice]
            return bool(advised) or await self._is_healthy()

        await self._eventually(has_settled, 15)
        return advised

    async def _resolve_conflict(self) -> None:
        """If a replica keeps committed messages that its leader lacks, save them and delete its log."""
        for name in await self._wait_for_advice("log restore"):
            await servers.stop(self._cluster, name)
            self._saved |= self._truncatable & intact_messages(log := self._setup.log_of(name))
            world.log(f"save the offsets {offsets_of(self._saved)}, and delete {log}")
            shutil.rmtree(log)
            restart_supervised(self._cluster, name)

    async def _accept_losses(self) -> None:
        """Give up the lost messages. Of several harmed servers, each may know of other ones."""
        if len(self._setup.harmed) == 1:
            await self._accept_loss(self._setup.victim)
            return
        remaining = list(self._setup.harmed)
        while remaining and (advised := await self._wait_for_advice("--accept-loss")):
            name = next((each for each in advised if each in remaining), remaining[0])
            remaining.remove(name)
            await self._accept_loss(name)
            await trio.sleep(5)

    async def _accept_loss(self, victim: str) -> None:
        await servers.stop(self._cluster, victim)
        arguments = ["repair", str(self._cluster.directories[victim]), "--accept-loss"]
        options = log_command.parser().parse_args(arguments)
        with redirect_stdout(io.StringIO()) as output, redirect_stderr(output):
            status = options.run(options)
        world.log(f"liftbridge log {' '.join(arguments)} exits with {status}:\n{output.getvalue()}")
        self._stage = "after --accept-loss, "
        restart_supervised(self._cluster, victim)

    async def _check_health(self) -> bool:
        seconds = 10 if self._findings and not self._stage else RECOVERY_SECONDS  # it has failed anyway
        if not (is_healthy := await self._eventually(self._is_healthy, seconds)):
            self._find("unhealthy", await self._status_text())
        return is_healthy

    async def _check_as_leader(self, name: str) -> Reading | None:
        """Make a replica the leader, read all its messages, and publish one."""
        reading = Reading()

        async def lead_and_read() -> bool:
            nonlocal reading
            await rpc(name, "ElectLeaders", stream=STREAM, leader=name)
            if (await described(name)).leader != name:
                return False
            if name == self._setup.victim:
                await trio.sleep(CLEANER_SECONDS * 1.2)  # the followers apply its start of the log
            await self._read(name, reading := Reading(), resume=True)
            return (await described(name)).leader == name

        if not await self._eventually(lead_and_read):
            self._find("unhealthy", f"{name} does not lead and serve: {await self._status_text()}")
            return None
        self._check_served(name, reading)
        self._check_complete(name, reading)
        if reading.reported and self._stage:
            self._find("unhealthy", f"{name} still reports DATA_LOSS for {reading.reported}")
        if not await self._eventually(lambda: self._ledger.try_publish(name)):
            self._find("unhealthy", f"{name} acks nothing: {await self._status_text()}")
            return None
        return reading

    # Messages.

    def _excused(self) -> set[Message]:
        kept = b""
        for name in self._cluster.names if self._truncatable else ():
            warnings = [line for line in servers.log_of(name).splitlines() if " WARNING " in line]
            for copy in self._setup.log_of(name).glob("*.truncated"):
                if any(copy.name in line for line in warnings):
                    kept += b"".join(segment.read_bytes() for segment in copy.iterdir())
        return self._forgotten | self._saved | {each for each in self._truncatable if each.value in kept}

    def _expected(self) -> set[Message]:
        return self._ledger.required - self._destroyed - self._excused()

    def _on_disks(self) -> set[Message]:
        return set().union(*(intact_messages(self._setup.log_of(name)) for name in self._cluster.names))

    def _check_served(self, server: str, reading: Reading) -> None:
        ledger = self._ledger
        taken = {each.offset for each in ledger.acked.keys() - self._excused()}
        unacked = reading.served - ledger.acked.keys()
        wrong = {
            "uncommitted": {each for each in unacked if each.value not in ledger.unanswered},
            "reused": {each for each in unacked if each.offset in taken},
            "returned": reading.served & ledger.purged,
        }
        for kind, messages in wrong.items():
            if messages:
                self._find(kind, f"{server} serves such messages at the offsets {offsets_of(messages)}")

    def _check_complete(self, server: str, reading: Reading) -> None:
        if missing := self._expected() - reading.served:
            kind = "unserved" if missing <= self._on_disks() else "lost"
            self._find(kind, f"{server} leads without the offsets {offsets_of(missing)}")

    def _check_disks(self) -> None:
        if gone := self._expected() - self._on_disks():
            self._find("lost", f"no disk has the offsets {offsets_of(gone)} any more")

    def _check_acks(self) -> None:
        """Each ack must have a higher offset than all earlier ones."""
        newest, excused = -1, self._excused()
        for message in self._ledger.acked:
            if message.offset <= newest:
                self._find("reused", f"offset {message.offset} was acked after offset {newest}")
            if message not in excused:
                newest = max(newest, message.offset)

    async def _read(self, server: str, reading: Reading, **fields: Any) -> None:
        position = {"startPosition": api_pb2.EARLIEST}
        while True:
            try:
                async with subscription(
                    server, stopPosition=api_pb2.STOP_LATEST, **position, **fields
                ) as call:
                    while True:
                        message = await call.receive()
                        reading.served.add(Message(message.offset, message.value))
            except CallEndedError as end:
                if end.code is StatusCode.RESOURCE_EXHAUSTED:  # the stop position
                    return
                if end.code is not StatusCode.DATA_LOSS or DAMAGED_OFFSETS_TRAILER not in end.trailers:
                    raise
                first, last = map(int, end.trailers[DAMAGED_OFFSETS_TRAILER].split("-"))
            world.log(f"{server} reports DATA_LOSS for the offsets {first} to {last}")
            reading.reported.append(range(first, last + 1))
            if last >= max(self._ledger.acked).offset:
                return
            # The log may also have lost its last messages without a trace, so that it ends with the hole.
            partition = await rpc(server, "FetchPartitionMetadata", stream=STREAM)
            if last == partition.metadata.newestOffset:
                return
            position = {"startPosition": api_pb2.OFFSET, "startOffset": last + 1}

    # The cluster.

    async def _leader(self) -> str:
        if not (name := (await described(self._setup.third)).leader):
            raise ConnectionError("there is no leader")
        return name

    async def _is_healthy(self) -> bool:
        if not all(map(self._cluster.is_serving, self._cluster.names)):
            return False
        status = await self._client.cluster.status()
        return not problems_of(status, past=False) and all(
            self._cluster.readiness(name).ready for name in self._cluster.names
        )

    async def _status_text(self) -> str:
        try:
            status = await self._client.cluster.status()
        except LiftbridgeError as error:
            return f"there is no status: {error}"
        details = [reason for partition in status.troubled for reason in reasons(partition)]
        text = ", ".join([*problems_of(status), *details]) or "All is well"
        return f'the status says "{text}"'

    async def _eventually(self, condition: Callable[[], Any], seconds: float = RECOVERY_SECONDS) -> bool:
        """Poll a coroutine function, and return whether it was true in time. An error counts as false."""
        delay = 0.05
        with trio.move_on_after(seconds):
            while True:
                try:
                    if await condition():
                        return True
                except FAILURES as error:
                    world.log(f"not yet: {error}")
                await trio.sleep(delay := min(2 * delay, 4))
        return False

    def _find(self, kind: str, text: str) -> None:
        world.log(f"FINDING {kind}: {self._stage}{text}")
        self._findings.setdefault(kind, self._stage + text)
