"""Checks that no replica truncates a committed message (J-14), even if it copies the message again later.

Clients would notice such a truncation only if the other replicas were lost at the same time.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from chaos.history import History

from liftbridge.log.layout import (
    BATCH_HEADER,
    BATCH_MAGIC,
    HEADER_BLOCK,
    LogFormatError,
    check_checksum,
    parse_batch_header,
)
from virtual_cluster.cluster import Cluster
from virtual_cluster.world import world

Batch = tuple[int, int]  # the first offset and the leader epoch, which identify a batch on all replicas


def _batches(data: bytes, *, past_damage: bool = True) -> Iterator[Batch]:
    """Yield the intact batches with messages in `data`. Without `past_damage`, stop at the first bad one."""
    end = 0
    for match in re.finditer(re.escape(BATCH_MAGIC), data):
        if (start := match.start()) > end and not past_damage:
            return
        with suppress(LogFormatError):
            header = parse_batch_header(data[start : start + BATCH_HEADER])
            check_checksum(batch := data[start : start + header.length])
            if len(batch) == header.length:  # the checksum does not cover the length
                end = start + header.length
                if not header.control:
                    yield header.base_offset, header.epoch


class TruncationWatch:
    """Watches the files of the stream with the id `stream_id`, whose acks are in `history`."""

    def __init__(self, cluster: Cluster, stream_id: str, history: History) -> None:
        self._cluster, self._history = cluster, history
        self._segments = f"streams/{stream_id}/0/*.log"
        self._removed: dict[Batch, str] = {}
        for name, disk in cluster.disks.items():
            disk.before_truncation = partial(self._note, name)

    def _note(self, name: str, path: Path, length: int) -> None:
        removed = path.read_bytes()[length:] if path.match(self._segments) else b""
        # Once a machine has lost power, recovery may have to remove intact batches after a damaged one.
        for offset, epoch in _batches(removed, past_damage=self._cluster.machines[name].boots == 1):
            if offset <= self._history.newest:
                self._removed[offset, epoch] = f"{name} at {world.now():.3f} s"

    def check(self, leader: str) -> list[str]:
        """Return the findings. A batch was committed if the final leader has it, and its offset was acked."""
        paths = self._cluster.directories[leader].glob(self._segments)
        final = {batch for path in paths for batch in _batches(path.read_bytes()[HEADER_BLOCK:])}
        return [
            f"the committed offset {batch[0]} was truncated by {where}"
            for batch, where in self._removed.items()
            if batch in final
        ]
