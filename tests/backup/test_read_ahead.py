"""Parts are read concurrently and within a bound, and their blocks are written in order."""

import math

import pytest
import trio
from trio.testing import MockClock

from liftbridge.backup.read_ahead import READ_AHEAD_BYTES, write_in_order
from liftbridge.proto.backup_pb2 import Block
from liftbridge.util.concurrency import MAX_CONCURRENT_VISITS

MIB = 1 << 20


class Run:
    """Parts that take a second to begin, and a writer that takes `write_seconds` for each block."""

    def __init__(self, parts, blocks, block_bytes, expected_bytes, write_seconds=0):
        self.written = []
        self.running = self.most_running = self.held = self.most_held = 0

        def producer(number):
            async def produce(write):
                self.running += 1
                self.most_running = max(self.most_running, self.running)
                await trio.sleep(1 - number % 7 / 100)
                for _ in range(blocks):
                    await write(Block(messages={"partition": number, "messages": [bytes(block_bytes)]}))
                    self.held += block_bytes
                    self.most_held = max(self.most_held, self.held)
                self.running -= 1

            return produce

        async def write(block):
            self.held -= block_bytes
            self.written.append(block.messages.partition)
            await trio.sleep(write_seconds)

        async def main():
            began = trio.current_time()
            await write_in_order([(producer(number), expected_bytes) for number in range(parts)], write)
            return trio.current_time() - began

        self.seconds = trio.run(main, clock=MockClock(autojump_threshold=0))
        assert self.written == [number for number in range(parts) for _ in range(blocks)]


def test_small_parts_share_their_round_trips():
    run = Run(parts=300, blocks=2, block_bytes=10, expected_bytes=20)
    assert run.most_running == MAX_CONCURRENT_VISITS
    assert run.seconds <= math.ceil(300 / MAX_CONCURRENT_VISITS)


def test_a_large_part_starts_shortly_before_the_end_of_the_previous_one():
    run = Run(parts=4, blocks=40, block_bytes=MIB, expected_bytes=40 * MIB, write_seconds=0.1)
    assert run.most_running <= 2
    assert run.seconds == pytest.approx(1 + 4 * 40 * 0.1)


def test_memory_is_bounded_although_the_estimates_are_too_low():
    run = Run(parts=10, blocks=20, block_bytes=MIB, expected_bytes=0, write_seconds=1)
    assert run.most_held <= READ_AHEAD_BYTES + MIB


def test_an_error_of_the_writer_is_raised_as_itself():
    async def produce(write):
        await write(Block())
        await trio.sleep_forever()

    async def write(block):
        raise BrokenPipeError

    with pytest.raises(BrokenPipeError):
        trio.run(write_in_order, [(produce, 0)] * 3, write)
