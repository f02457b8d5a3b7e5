"""Finds the messages that a source erased while its mirror was disconnected.

A source before version 0.9 remembers only its latest erasures. If it has forgotten some that the mirror never
saw, the mirror rereads the partition and erases every message that the source no longer has. It cannot
distinguish erased messages from compacted ones, and errs on the side of erasing.

Tests: tests/system/server/test_server_mirror_state.py.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator

from liftbridge import client as lc
from liftbridge.stream_state.messages import offset_of


async def absent_ranges(
    client: lc.Client, stream: str, partition: int, end: int
) -> AsyncGenerator[range, None]:
    """Yield the ranges below `end` that have no messages in the source. Raises LiftbridgeError.

    Ranges that retention or a purge has removed are not included.
    """
    expected = 0
    removed: list[lc.Gap] = []

    def absent_before(offset: int) -> range:
        return range(max([expected, *(gap.next for gap in removed if gap.next <= offset)]), min(offset, end))

    subscription = client.subscribe(
        stream,
        partition,
        start=0,
        stop=end - 1,
        resume=True,
        keep_paused=True,
        for_copy=True,
        on_gap=removed.append,
    )
    async with subscription as messages:
        while batch := await messages.encoded_batch():
            is_dense = offset_of(batch[-1]) - expected == len(batch) - 1
            for offset in map(offset_of, batch[-1:] if is_dense else batch):
                if not is_dense and (absent := absent_before(offset)):
                    yield absent
                expected = offset + 1
    if absent := absent_before(end):
        yield absent
