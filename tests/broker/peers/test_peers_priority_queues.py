"""Priority queues of a control link: order, priority and size limits."""

from __future__ import annotations

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from liftbridge.broker.peers import LinkError, link_limits
from liftbridge.broker.peers.priority_queues import MessagePriority, MessageReassembler, PrioritySendQueues


def queues():
    return PrioritySendQueues(lambda: None)


@given(st.lists(st.tuples(st.sampled_from(MessagePriority), st.integers(0, 200_000)), max_size=12), st.data())
def test_messages_arrive_complete_and_in_order_of_their_queue(messages, data):
    async def check():
        out, incoming = queues(), MessageReassembler()
        sent, come = (
            {priority: [] for priority in MessagePriority},
            {priority: [] for priority in MessagePriority},
        )
        waiting = [(priority, bytes((number,)) * size) for number, (priority, size) in enumerate(messages)]
        while True:
            is_put_next = waiting and data.draw(st.booleans())
            if not is_put_next and (piece := out.take()):
                assert len(piece) <= link_limits.MAX_PIECE + 1
                if whole := incoming.add(piece):
                    come[whole[0]].append(whole[1])
            elif waiting:
                priority, message = waiting.pop(0)
                if out.put(priority, message):
                    sent[priority].append(message)
            else:
                break
        assert come == sent

    trio.run(check)


async def test_urgent_message_waits_for_at_most_one_piece():
    out = queues()
    out.put(MessagePriority.SNAPSHOTS, bytes(10 * link_limits.MAX_PIECE))
    assert len(out.take()) <= link_limits.MAX_PIECE + 1
    out.put(MessagePriority.CONSENSUS, b"urgent")
    assert out.take() == b"\x80urgent"


async def test_queue_accepts_one_message_of_any_size():
    out = queues()
    large = bytes(link_limits.QUEUE_BYTES[MessagePriority.CONSENSUS] + 1)
    assert out.put(MessagePriority.CONSENSUS, large)
    assert not out.put(MessagePriority.CONSENSUS, b"one more")
    assert out.put(MessagePriority.REQUESTS, b"of another priority")
    assert not queues().put(MessagePriority.REQUESTS, bytes(link_limits.MAX_REQUEST_BYTES + 1))


async def test_sender_of_important_messages_waits_for_space(autojump_clock):
    out = queues()
    out.put(MessagePriority.REQUESTS, bytes(link_limits.QUEUE_BYTES[MessagePriority.REQUESTS]))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(out.put_when_there_is_room, MessagePriority.REQUESTS, b"late")
        await trio.sleep(1)
        pieces = []
        while piece := out.take():
            pieces.append(piece)
            await trio.sleep(1)
    assert pieces[-1] == b"\x81late"


@pytest.mark.parametrize("piece", [b"\x05", b"\x85x", bytes(link_limits.MAX_PIECE + 2)])
def test_invalid_piece_ends_the_link(piece):
    with pytest.raises(LinkError):
        MessageReassembler().add(piece)


def test_endless_message_ends_the_link():
    incoming = MessageReassembler()
    piece = b"\x01" + bytes(link_limits.MAX_PIECE)
    for _ in range(link_limits.MAX_REQUEST_BYTES // link_limits.MAX_PIECE):
        assert incoming.add(piece) is None
    with pytest.raises(LinkError, match="REQUESTS has more than"):
        incoming.add(piece)
