"""Data links: fetch positions, answers, batches, credit and lost links."""

from __future__ import annotations

import uuid

import pytest
import trio
from peers_support import (
    KEY,
    STREAM,
    Ends,
    Node,
    data,
    declare,
    fetch,
    greet,
    linked,
    net,
    own,
    pair,
    stranger,
    wait_idle,
)

from liftbridge.broker.peers import LinkError, link_limits
from liftbridge.broker.peers.data import LinkToLeader
from liftbridge.broker.peers.model import PeerLinkKind
from liftbridge.broker.timeouts import FailureDetectionTimeouts
from liftbridge.core.replication.codec import FollowerCodec
from liftbridge.core.replication.messages import (
    NEVER,
    FenceReason,
    FetchAcceptedResponse,
    FetchFencedResponse,
)
from liftbridge.protocol.grpc_messages import message_frame


@pytest.mark.parametrize(
    "size", [1, link_limits.INLINE_BYTES, link_limits.INLINE_BYTES + 1, 300_000, 9_000_000]
)
async def test_batches_arrive_unchanged(size):
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        payloads = [bytes((number,)) * size for number in range(3)]
        async with trio.open_nursery() as nursery:

            async def send():
                for number, payload in enumerate(payloads):
                    while lead.turns.credit <= 0:
                        await lead.receive()
                    lead.turns.offer(KEY)
                    lead.turns.next()
                    lead.turns.sent(KEY, size, more=False)
                    await lead.send_data(KEY, data(1, number, size), memoryview(payload))

            nursery.start_soon(send)
            come = []
            while len(come) < 3:
                for item in await follow.receive():
                    come.append(item)
                    follow.dealt_with(len(item[2]))
        assert come == [(KEY, data(1, number, size), payloads[number]) for number in range(3)]
        assert (lead.broker, follow.leader) == ("s1", "s2")


async def test_small_messages_are_handled_without_waking_the_task(nursery):
    """Later messages are returned by `receive` in order."""
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        in_turn, received, stated = [], [], []

        def on_received(items):
            assert follow.read_cycle.is_open
            in_turn.extend(payload for _, _, payload in items)
            follow.dealt_with(sum(len(payload) for _, _, payload in items))
            follow.send(KEY, fetch("s1", next_offset=len(in_turn)))

        async def receive():
            while True:
                for _, _, payload in await follow.receive():
                    received.append(payload)
                    follow.dealt_with(len(payload))

        def on_stated(fetches):
            assert lead.read_cycle.is_open
            stated.extend(each.next_offset for _, each in fetches)

        follow.on_received, lead.on_received = on_received, on_stated
        nursery.start_soon(receive)
        nursery.start_soon(lead.receive)
        await wait_idle()
        for number, size in enumerate([100, link_limits.MAX_INLINE_READ, 200]):
            assert lead.takes(size) == (size <= link_limits.INLINE_BYTES)
            await lead.send_data(KEY, data(1, number, size), bytes(size))
            await wait_idle()
        assert ([len(each) for each in in_turn], [len(each) for each in received]) == (
            [100, 200],
            [link_limits.MAX_INLINE_READ],
        )
        assert stated == [1, 2]
        nursery.cancel_scope.cancel()


@pytest.mark.contains_failures
async def test_exception_while_reading_ends_only_its_link(caplog):
    async with pair() as (follow, lead, ends, _):

        def fail():
            raise ZeroDivisionError

        with lead.read_cycle:
            lead.read_cycle.before_end(lead.guarded(fail))
        assert lead.lost == "this server has failed to send"
        assert "the task 'link' of server s1 has failed" in caplog.text
        again, _ = await ends.next()
        assert again is not follow


async def test_newer_fetch_position_replaces_a_queued_one():
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        for position in range(100):  # in one turn
            follow.send(KEY, fetch("s1", next_offset=position))
        assert await lead.receive() == [(KEY, fetch("s1", next_offset=99))]
        await wait_idle()
        assert not lead._has_updates


async def test_newer_fetch_position_replaces_a_received_one():
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        other = (STREAM, 1)
        for position in range(5):
            follow.send(KEY, fetch("s1", next_offset=position))
            follow.send(other, fetch("s1", next_offset=position))
            await wait_idle()
        assert dict(await lead.receive()) == {
            KEY: fetch("s1", next_offset=4),
            other: fetch("s1", next_offset=4),
        }


async def test_thousands_of_partitions_get_answers():
    keys = [(uuid.UUID(int=number), number) for number in range(5000)]
    async with pair() as (follow, lead, _, _):
        for key in keys:
            follow.send(key, fetch("s1"))
        stated = {}
        while len(stated) < len(keys):
            stated.update(await lead.receive())
        for key in keys:
            lead.send(key, FetchAcceptedResponse(4, 1, 7))
        come = []
        while len(come) < len(keys):
            come += await follow.receive()
        assert [key for key, _, _ in come] == keys


async def test_newest_answer_is_sent_before_data():
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        lead.send(KEY, FetchFencedResponse(4, 1, FenceReason.NOT_LEADING))
        lead.send(KEY, FetchAcceptedResponse(4, 2, 5))
        await lead.send_data(KEY, data(2, 0, 10), bytes(10))
        come = []
        while len(come) < 2:
            come += await follow.receive()
        assert come == [(KEY, FetchAcceptedResponse(4, 2, 5), b""), (KEY, data(2, 0, 10), bytes(10))]


async def test_newer_high_watermark_replaces_a_queued_one():
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        for mark in range(50):
            await lead.send_data(KEY, data(1, 0, high_watermark=mark), b"")
        await wait_idle()
        assert await follow.receive() == [(KEY, data(1, 0, high_watermark=49), b"")]


# Credit.


async def test_handled_bytes_become_credit():
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        window = lead.turns.credit
        lead.turns.offer(KEY)
        await lead.send_data(KEY, data(1, 0, 1000), bytes(1000))
        assert lead.turns.next() is not None
        lead.turns.sent(KEY, 1000, more=False)
        await follow.receive()
        await wait_idle()
        assert lead.turns.credit == window - 1000
        follow.dealt_with(1000)
        assert await lead.receive() == []
        assert lead.turns.credit == window


async def _keep_sending(lead, size, count):
    for number in range(count):
        while (read_cycle := lead.turns.next()) is None:
            await lead.receive()
            lead.turns.offer(KEY)
        await lead.send_data(read_cycle[0], data(1, number, size), bytes(size))
        lead.turns.sent(KEY, size, more=True)


async def test_slow_follower_holds_at_most_its_window_and_one_batch(monkeypatch):
    window, size = link_limits.WINDOW, 1_000_000
    async with pair() as (follow, lead, _, _), trio.open_nursery() as nursery:
        await declare(follow, lead)
        lead.turns.offer(KEY)
        nursery.start_soon(_keep_sending, lead, size, 50)
        held, come = 0, 0
        while come < 50:
            await wait_idle()
            items = await follow.receive()
            held += sum(len(payload) for _, _, payload in items)
            assert held <= window + size
            come += len(items)
            if held >= window or come == 50:
                follow.dealt_with(held)
                held = 0
        assert lead.lost is follow.lost is None


@pytest.mark.slow
async def test_link_stays_open_while_the_follower_is_busy(monkeypatch):
    monkeypatch.setattr(link_limits, "HEARTBEAT_INTERVAL", 0.1)
    async with (
        pair(timeouts=FailureDetectionTimeouts(session=5)) as (follow, lead, _, _),
        trio.open_nursery() as nursery,
    ):
        await declare(follow, lead)
        lead.turns.offer(KEY)
        nursery.start_soon(_keep_sending, lead, 1_000_000, 50)
        await trio.sleep(5)  # twice the silence that would end it
        assert lead.turns.credit <= 0
        assert lead.lost is follow.lost is None
        nursery.cancel_scope.cancel()


async def test_leader_that_exceeds_its_credit_loses_the_link():
    async with pair() as (follow, lead, ends, _):
        await declare(follow, lead)
        with pytest.raises(LinkError):
            for number in range(100):
                await lead.send_data(KEY, data(1, number, 1_000_000), bytes(1_000_000))
                await wait_idle()
        assert "beyond its credit" in follow.lost
        assert sum(len(payload) for _, _, payload in follow._inbox) <= link_limits.WINDOW + 1_000_000
        await ends.next()  # and there is another


async def test_follower_that_returns_excess_credit_loses_the_link():
    async with pair() as (follow, lead, ends, _):
        await declare(follow, lead)
        follow.dealt_with(1)
        await ends.next()
        assert "was never sent" in lead.lost


async def test_waiting_request_fails_when_its_link_is_lost():
    async with pair() as (follow, lead, _, _):
        async with trio.open_nursery() as nursery:

            async def wait(link):
                with pytest.raises(LinkError, match="is closed: the test"):
                    await link.receive()

            nursery.start_soon(wait, follow)
            nursery.start_soon(wait, lead)
            await wait_idle()
            for link in (follow, lead):
                link.lose("the test")
        with pytest.raises(LinkError):
            await lead.send_data(KEY, data(1, 0, 10), bytes(10))


# Partitions that are gone.


async def test_data_of_a_forgotten_partition_is_dropped_and_credited():
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        window = lead.turns.credit
        await lead.send_data(KEY, data(1, 0, 1000), bytes(1000))
        await wait_idle()
        lead.turns.offer(KEY)
        lead.turns.next()
        lead.turns.sent(KEY, 1000, more=True)
        follow.forget(KEY)
        await lead.send_data(KEY, data(1, 1, 500), bytes(500))  # it is on its way already
        lead.turns.next()
        lead.turns.sent(KEY, 500, more=True)
        while lead.turns.credit < window:  # a little comes with the next heartbeat
            assert await lead.receive() == []
        assert lead.take_forgotten() == [KEY]
        assert lead.take_forgotten() == []
        assert follow._inbox == []
        assert lead.turns.credit == window
        assert lead.turns.next() is None
        lead.send(KEY, FetchAcceptedResponse(4, 1, 0))
        await lead.send_data(KEY, data(1, 2, 300), bytes(300))
        assert lead.turns.credit == window + 300  # what the caller then takes off again


async def test_forgotten_partition_can_be_followed_again():
    async with pair() as (follow, lead, _, _):
        for session in (1, 2, 3):
            await declare(follow, lead, session=session)
            await lead.send_data(KEY, data(session, 0, 10), bytes(10))
            assert await follow.receive() == [(KEY, data(session, 0, 10), bytes(10))]
            follow.dealt_with(10)
            follow.forget(KEY)
            while not lead.take_forgotten():
                await lead.receive()


async def test_forgetting_many_partitions_takes_linear_time(monkeypatch):
    """With quadratic time, a start with thousands of partitions takes a minute longer."""
    keys = [(KEY[0], number) for number in range(1000)]
    async with pair() as (follow, lead, _, _):
        for key in keys:
            follow.send(key, fetch("s1"))
        heard = 0
        while heard < len(keys):
            for key, _ in await lead.receive():
                lead.send(key, FetchAcceptedResponse(4, 1, 0))
                heard += 1
        while len(follow._inbox) < len(keys):
            await trio.sleep(0.01)
        passes, drop = [], follow._drop_forgotten
        monkeypatch.setattr(type(follow), "_drop_forgotten", lambda self: (passes.append(0), drop()))
        for key in keys[1:]:
            follow.forget(key)
        assert len(passes) <= 10, "each pass leaves half of them"
        assert [key for key, _, _ in await follow.receive()] == keys[:1]


async def test_forgotten_partition_is_removed_from_the_send_queue():
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        lead.turns.offer(KEY)
        lead.send(KEY, FetchAcceptedResponse(4, 1, 9))
        lead.forget(KEY)
        assert lead.turns.next() is None
        await wait_idle()
        assert follow._inbox == []


# Loss.


async def test_leader_gets_heartbeats_from_an_idle_follower():
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        began = trio.current_time()
        while lead.followed_at < began:
            await trio.sleep(0.01)
        assert lead.followed_at <= trio.current_time()


async def test_follower_reports_forgotten_partitions_before_its_clock():
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        follow.forget(KEY)
        follow._clock = 1.0
        *_, last = follow._records(idle=False)
        assert last == follow._codec.return_clock(1.0)


async def test_clock_of_a_follower_cannot_run_ahead_of_the_leader():
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        follow._clock = 1e300
        follow._due.set()
        while lead.followed_at == NEVER:
            await trio.sleep(0.01)
        assert lead.followed_at <= trio.current_time()


@pytest.mark.parametrize("levels", [(0, 1), (1, 0), (1, 99), (99, 1)])
async def test_servers_of_different_levels_use_the_common_protocol(monkeypatch, levels):
    """Leaders send their clock only to followers of level 1 or higher."""
    monkeypatch.setattr(link_limits, "HEARTBEAT_INTERVAL", 0.01)
    async with pair(levels) as (follow, lead, _, _):
        await declare(follow, lead)
        for position in range(1, 20):
            follow.send(KEY, fetch("s1", next_offset=position))
            assert await lead.receive() == [(KEY, fetch("s1", next_offset=position))]
        if min(levels):
            while lead.followed_at == NEVER:
                await trio.sleep(0.01)
        assert (lead.followed_at == NEVER) == (not min(levels))
        assert lead.lost is follow.lost is None


async def test_lost_link_is_replaced():
    async with pair() as (follow, lead, ends, _):
        await declare(follow, lead)
        lead.lose("the test")
        follow, lead = await ends.next()
        await declare(follow, lead)
        follow.lose("the test")
        follow, lead = await ends.next()
        await declare(follow, lead)


async def test_a_follower_finds_the_leader_at_a_new_address():
    async with pair() as (_, _, ends, made):
        made.stop(ends.leader)
        again = await made.add(Node(own(2)), dials=False)
        after = Ends(ends.follower, again)
        follow, lead = await ends._follows.receive(), await after._leads.receive()
        await declare(follow, lead)


async def test_returning_session_gets_a_new_link():
    async with net() as made:
        follower, leader = (
            await made.add(Node(own(1)), dials=False),
            await made.add(Node(own(2)), dials=False),
        )
        ends = Ends(follower, leader)
        links = []

        async def session(link: LinkToLeader) -> None:
            links.append(link)
            if len(links) == 3:
                made.nursery.cancel_scope.cancel()

        made.nursery.start_soon(follower.peers.follow, "s2", session)
        await trio.sleep_forever()
    assert len(links) == 3
    assert ends


async def test_exception_of_a_session_reaches_the_caller():
    async with net() as made:
        follower, leader = (
            await made.add(Node(own(1)), dials=False),
            await made.add(Node(own(2)), dials=False),
        )
        assert Ends(follower, leader)

        async def session(link: LinkToLeader) -> None:
            raise KeyError("a defect")

        with pytest.RaisesGroup(KeyError, flatten_subgroups=True):
            await follower.peers.follow("s2", session)


async def test_lost_link_in_any_task_of_a_session_is_reopened(caplog):
    """Nurseries raise the LinkError in an exception group. It is not logged as a defect."""
    async with pair() as (_, lead, ends, _):
        links = []
        enough = trio.Event()

        async def accept(link):
            links.append(link)
            if len(links) == 3:
                enough.set()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(trio.sleep_forever)
                link.lose("it is over")
                await link.receive()

        ends.leader.peers.lead(accept)
        lead.lose("make another")
        await enough.wait()
        assert "failed" not in caplog.text


async def test_newer_link_of_a_follower_replaces_the_older():
    async with pair() as (_, lead, ends, _):
        async with trio.open_nursery() as nursery:
            again = Ends(ends.follower, ends.leader)
            nursery.start_soon(again.run)
            newer, _ = await again.next()
            await wait_idle()
            assert lead.lost == "the other server has opened a new link"
            nursery.cancel_scope.cancel()
        assert newer


async def test_send_cancelled_in_the_middle_closes_the_link():
    async with pair() as (follow, lead, ends, _):
        await declare(follow, lead)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lead.send_data, KEY, data(1, 0, 20_000_000), bytes(20_000_000))
            while not lead._in_flight:
                await trio.lowlevel.checkpoint()
            nursery.cancel_scope.cancel()
        assert lead.lost == "sending was interrupted in the middle of a message"
        await ends.next()


async def test_server_that_leads_nothing_refuses_followers():
    async with net() as made:
        follower, leader = (
            await made.add(Node(own(1)), dials=False),
            await made.add(Node(own(2)), dials=False),
        )
        await made.nursery.start(_follow, follower)
        while not leader.peers.refusals:
            await trio.sleep(0.01)
        assert leader.peers.linked == ()


async def _follow(follower, task_status):
    task_status.started()
    await follower.peers.follow("s2", lambda link: trio.sleep_forever())


# Hostile followers and leaders.


@pytest.mark.parametrize("window", [0, link_limits.MIN_WINDOW - 1, link_limits.MAX_WINDOW + 1])
async def test_oversized_window_is_refused(window):
    async with net() as made:
        leader = await made.add(Node(own(2)), dials=False)
        assert Ends(leader, leader)
        async with stranger(leader, PeerLinkKind.DATA) as (messages, _):
            with pytest.raises(LinkError, match="a window of"):
                await greet(messages, PeerLinkKind.DATA, own(1), leader, window=window)


async def test_invalid_fetch_positions_end_only_the_link():
    async with net() as made:
        follower, leader = (
            await made.add(Node(own(1)), dials=False),
            await made.add(Node(own(2)), dials=False),
        )
        ends = Ends(follower, leader)
        async with stranger(leader, PeerLinkKind.DATA) as (messages, pipe):
            await greet(messages, PeerLinkKind.DATA, own(3), leader)
            await pipe.send(message_frame(FollowerCodec("s3").fetch(KEY, fetch("s3")) + b"\xff"))
            with pytest.raises(LinkError, match="kind 255"):
                while True:
                    await messages.receive_one()
        await ends._leads.receive()
        made.nursery.start_soon(ends.run)
        await declare(*await ends.next())


@pytest.mark.parametrize("junk", [b"\xff", b"\x01\0\0\0\0", bytes(100)])
async def test_invalid_answers_end_only_the_link(junk):
    async with pair() as (follow, lead, ends, _):
        await declare(follow, lead)
        await lead._pipe.send(message_frame(junk))
        await declare(*await ends.next())
        assert follow.lost


async def test_batch_with_wrong_length_ends_the_link():
    async with pair() as (follow, lead, ends, _):
        await declare(follow, lead)
        await lead._pipe.send(
            message_frame(lead._codec.data(KEY, data(1, 0, 100))) + message_frame(bytes(99))
        )
        await ends.next()
        assert "99 bytes of batches where 100" in follow.lost


async def test_data_links_work_beside_control_links():
    async with net() as made:
        one, other = await made.add(Node(own(1))), await made.add(Node(own(2)))
        ends = Ends(one, other)
        made.nursery.start_soon(ends.run)
        await linked(one, other)
        await declare(*await ends.next())
