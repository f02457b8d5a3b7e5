"""Three replicas of a partition with real logs, for tests of what servers ask each other about them."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace

import trio
from log_helpers import STREAM, numbered, numbers, open_log, read_all
from repair_helpers import follow, spoil
from routers import Routers

from liftbridge._log import truncation_boundary
from liftbridge.broker.replication.range_transfer import READ_RANGE, LogRepairRequestHandler
from liftbridge.broker.replication.repairer import DamagedLogRepairer
from liftbridge.core.metadata.model import PartitionRecord
from liftbridge.core.metadata.state import ClusterState
from liftbridge.log import Log

RECORDS = 30
LIMITS = {"segment_max_bytes": 1500}


@dataclass(eq=False)
class Replica:
    """The part of a partition that repairs need."""

    log: Log
    metadata: PartitionRecord
    high_watermark: int = RECORDS - 1
    readable: bool = True
    matches_leader: bool = True
    leader_start: int = 0
    erasures_before: int = 0
    may_have_missed_deletions: bool = False
    stream: SimpleNamespace = field(default_factory=lambda: SimpleNamespace(stream_id=STREAM))
    text: str = ""

    def __post_init__(self) -> None:
        self.ready = trio.Event()
        self.closing = False
        self.ready.set()

    @property
    def replica_log(self) -> Replica:
        """The data path."""
        return self

    def damage_changed(self, text: str, advice: str = "") -> None:
        self.text = text

    def fail(self, reason: str) -> None:
        raise AssertionError(reason)


class Cluster:
    """Three replicas of a partition. s0 leads, and each server has a repairer."""

    def __init__(self, directory: Path, size: int = 20) -> None:
        leader = open_log(directory / "s0", **LIMITS)
        for first in range(0, RECORDS, 3):
            leader.writer.append(numbered(first, 3, size=size), epoch=1)
        logs = {"s0": leader, **{name: follow(leader, directory / name) for name in ("s1", "s2")}}
        self.metadata = PartitionRecord(3, tuple(logs), tuple(logs), "s0", leader_epoch=1, epoch=1)
        self.replicas = {name: Replica(log, self.metadata) for name, log in logs.items()}
        self.routers = Routers(*logs)
        self.asked, self.down = self.routers.asked, self.routers.down
        controller = SimpleNamespace(state=ClusterState())
        self.repairers = {name: DamagedLogRepairer(self.routers[name], controller) for name in logs}
        self.sources = {
            name: LogRepairRequestHandler(lambda key, name=name: self.replicas[name], lambda *_: None)
            for name in logs
        }
        for name, source in self.sources.items():
            self.routers[name].serve(READ_RANGE, source.answer)

    def place(self, name: str, offset: int) -> tuple[Path, int]:
        """Where the batch with an offset is stored. Nothing in front of it may be damaged yet."""
        log = self.replicas[name].log
        sealed = log.segments.holder(offset)
        segment = sealed.open() if sealed else log.segments.active
        return segment.path, truncation_boundary(segment, offset)[0]

    def lose(self, name: str, *offsets: int) -> None:
        for path, position in [self.place(name, offset) for offset in offsets]:
            spoil(path, position + 90)

    async def repaired(self, name: str, offset: int) -> bool:
        return await self.repairers[name].repaired(self.replicas[name], offset, "reader")

    def check(self, name: str) -> None:
        assert numbers(read_all(self.replicas[name].log)) == list(range(RECORDS))
        assert self.replicas[name].text == ""
        assert self.repairers[name].damaged_offsets == 0
