"""Data links: fetch positions, answers, batches, credit and lost links."""

from __future__ import annotations

import uuid

import pytest
import trio
from keyed_codecs import FollowerCodec
from peers_support import (
    KEY,
    STREAM,
    Ends,
    Leading,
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

from liftbridge.broker.peers import LinkError, handshake, link_limits
from liftbridge.broker.peers.data import LinkToFollower, LinkToLeader
from liftbridge.broker.peers.model import PeerLinkKind
from liftbridge.core.replication.messages import (
    NEVER,
    FenceReason,
    FetchAcceptedResponse,
    FetchFencedResponse,
)
from liftbridge.protocol.grpc_messages import message_frame


def record_frames(link):
    """Return a list that gets each frame which one end of a link sends without waiting."""
    frames = []

    def send_at_once(frame):
        frames.append(frame)
        return link._pipe.send_at_once(frame)

    link.output.__init__(send_at_once, link._due.set, link.lose, link.read_cycle, link.max_queued)
    return frames


@pytest.mark.parametrize("size", [1, 200_000, 262_144, 300_000, 9_000_000])
async def test_batches_arrive_unchanged(size):
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        payloads = [bytes((number,)) * size for number in range(3)]
        for number, payload in enumerate(payloads):
            await lead.wait_credit()
            lead.send_data(KEY, data(1, number, size), payload)
        come = []
        while len(come) < 3:
            come += await follow.receive()
        assert come == [(KEY, data(1, number, size), payloads[number]) for number in range(3)]
        assert (lead.broker, follow.other.server_id) == ("s1", "s2")


async def test_one_read_cycle_sends_one_frame_for_all_partitions_and_gets_one_report(mock_clock):
    mock_clock.rate = 1
    keys = [(STREAM, number) for number in range(20)]
    async with pair() as (follow, lead, _, _):
        for key in keys:
            await declare(follow, lead, key)
        mock_clock.rate = 0  # no heartbeats
        await wait_idle()
        batches, reports = record_frames(lead), record_frames(follow)
        follow.on_item = lambda key, *_: follow.send(key, fetch("s1", next_offset=1))
        with lead.read_cycle:
            for key in keys:
                lead.send_data(key, data(1, 0, 100), bytes(100))
        assert await lead.receive() == [(key, fetch("s1", next_offset=1)) for key in keys]
        assert (len(batches), len(reports)) == (1, 1)


async def test_thousands_of_partitions_get_answers_in_slices(nursery):
    keys = [(uuid.UUID(int=number), number) for number in range(5000)]
    async with pair() as (follow, lead, _, _):
        for key in keys:
            follow.send(key, fetch("s1"))
        stated = {}
        while len(stated) < len(keys):
            stated.update(await lead.receive())
        for key in keys:
            lead.send(key, FetchAcceptedResponse(4, 1, 7))
        slices = []
        while sum(map(len, slices)) < len(keys):
            slices.append(await follow.receive())
        assert [key for each in slices for key, _, _ in each] == keys
        assert max(map(len, slices)) < 1000


async def test_answers_and_data_keep_their_order():
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        answers = [FetchFencedResponse(4, 1, FenceReason.NOT_LEADING), FetchAcceptedResponse(4, 2, 5)]
        for answer in answers:
            lead.send(KEY, answer)
        lead.send_data(KEY, data(2, 0, 10), bytes(10))
        come = []
        while len(come) < 3:
            come += await follow.receive()
        assert come == [*((KEY, answer, b"") for answer in answers), (KEY, data(2, 0, 10), bytes(10))]


# Credit.


async def test_handled_bytes_become_credit_with_the_next_heartbeat():
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        window = lead.turns.credit
        lead.send_data(KEY, data(1, 0, 1000), bytes(1000))
        assert lead.turns.credit == window - 1000
        await lead.wait_credit(window)
        assert lead.turns.credit == window


async def test_several_windows_flow_without_reports():
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        for number in range(30):
            await lead.wait_credit()
            lead.send_data(KEY, data(1, number, 1_000_000), bytes(1_000_000))
        while len(follow.inbox) < 30:
            await trio.sleep(0.01)
        assert lead.lost is follow.lost is None


async def test_pieces_are_joined_although_other_batches_pass_and_one_is_given_up():
    other = (STREAM, 7)
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        await declare(follow, lead, other)
        with lead.read_cycle:
            lead.send_piece(0, b"given up")
            lead.send_piece(0, b"ab")
            lead.send_data(other, data(1, 0, 1), b"x")
            lead.send_piece(2, b"cd")
            lead.send_data(KEY, data(1, 0, 5), b"e")
        assert await follow.receive() == [(other, data(1, 0, 1), b"x"), (KEY, data(1, 0, 5), b"abcde")]


async def test_piece_out_of_sequence_ends_the_link():
    async with pair() as (follow, lead, ends, _):
        await declare(follow, lead)
        lead.send_piece(0, b"ab")
        lead.send_piece(3, b"d")
        await ends.next()
        assert "a piece of 1 bytes at 3, after 2 bytes" in follow.lost


async def test_server_that_does_not_read_loses_the_link(monkeypatch):
    monkeypatch.setattr(LinkToFollower, "max_queued", 2_000_000)
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        for number in range(10):
            lead.send_data(KEY, data(1, number, 300_000), bytes(300_000))
        assert lead.lost == "the other server does not read its messages"
        assert not lead.output.queue


async def test_exception_while_sending_closes_the_link():
    def fail(frame):
        raise MemoryError

    async with pair() as (follow, lead, ends, _):
        await declare(follow, lead)
        lead.output.__init__(fail, lead._due.set, lead.lose, lead.read_cycle, lead.max_queued)
        lead.send(KEY, FetchAcceptedResponse(4, 1, 0))
        with pytest.raises(MemoryError):
            lead.output.flush()
        assert lead.lost == "this server has failed to send"
        await declare(*await ends.next())


# Partitions that are gone.


async def test_data_of_a_forgotten_partition_is_dropped_and_credited():
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        window = lead.turns.credit
        follow.forget(KEY)
        assert lead.send_data(KEY, data(1, 0, 500), bytes(500)) == 500  # the leader does not know it yet
        lead.turns.offer(lead.partitions[KEY])
        assert await lead.receive() == [(KEY, None)]
        await lead.wait_credit(window)
        assert lead.turns.next() is None
        lead.send(KEY, FetchAcceptedResponse(4, 1, 0))
        assert lead.send_data(KEY, data(1, 1, 300), bytes(300)) == 0
        await wait_idle()
        assert (follow.inbox, lead.turns.credit, follow.lost) == ([], window, None)


async def test_forgotten_partition_can_be_followed_again():
    async with pair() as (follow, lead, _, _):
        for session in (1, 2, 3):
            await declare(follow, lead, session=session)
            lead.send_data(KEY, data(session, 0, 10), bytes(10))
            assert await follow.receive() == [(KEY, data(session, 0, 10), bytes(10))]
            follow.forget(KEY)
            assert await lead.receive() == [(KEY, None)]


# Loss.


async def test_leader_gets_heartbeats_from_an_idle_follower():
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        began = trio.current_time()
        while lead.followed_at < began:
            await trio.sleep(0.01)
        assert lead.followed_at <= trio.current_time()


async def test_leader_gets_an_echo_before_the_first_heartbeat(monkeypatch):
    monkeypatch.setattr(link_limits, "HEARTBEAT_INTERVAL", 3600)
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        while lead.followed_at == NEVER:
            await trio.sleep(0.01)


async def test_echo_counts_only_after_the_partitions_that_were_forgotten_before_it():
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        before, seen = lead.followed_at, []
        lead.on_item = lambda *_: seen.append(lead.followed_at)
        lead.send_mark()
        codec = FollowerCodec()
        codec.fetch(KEY, fetch("s1"))
        lead.handle(codec.forget(KEY) + codec.clock(lead.sent_clock))
        assert seen == [before]
        assert lead.followed_at == lead.sent_clock > before


async def test_clock_of_a_follower_cannot_run_ahead_of_the_leader():
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        while lead.followed_at == NEVER:
            await trio.sleep(0.01)
        with follow.read_cycle:
            follow.output.add_record(FollowerCodec().clock(1e300))
            follow.send(KEY, fetch("s1"))
        await lead.receive()
        assert lead.followed_at <= trio.current_time()


@pytest.mark.parametrize("level", [handshake.MIN_LEVEL, handshake.LEVEL, 99])
async def test_followers_echo_the_clock_whichever_level_is_announced(monkeypatch, level):
    monkeypatch.setattr(handshake, "LEVEL", level)
    monkeypatch.setattr(link_limits, "HEARTBEAT_INTERVAL", 0.01)
    async with pair() as (follow, lead, _, _):
        await declare(follow, lead)
        for position in range(1, 20):
            follow.send(KEY, fetch("s1", next_offset=position))
            assert await lead.receive() == [(KEY, fetch("s1", next_offset=position))]
        while lead.followed_at == NEVER:
            await trio.sleep(0.01)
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
            links.append(Leading(link))
            if len(links) == 3:
                enough.set()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(trio.sleep_forever)
                raise LinkError("it is over")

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


async def test_server_of_a_release_before_0_9_gets_no_link(monkeypatch):
    monkeypatch.setattr(handshake, "LEVEL", handshake.MIN_LEVEL - 1)
    async with net() as made:
        leader = await made.add(Node(own(2)), dials=False)
        assert Ends(leader, leader)
        async with stranger(leader, PeerLinkKind.DATA) as (messages, _):
            with pytest.raises(LinkError, match="runs a release before"):
                await greet(messages, PeerLinkKind.DATA, own(1), leader)


async def test_invalid_fetch_positions_end_only_the_link():
    async with net() as made:
        follower, leader = (
            await made.add(Node(own(1)), dials=False),
            await made.add(Node(own(2)), dials=False),
        )
        ends = Ends(follower, leader)
        async with stranger(leader, PeerLinkKind.DATA) as (messages, pipe):
            await greet(messages, PeerLinkKind.DATA, own(3), leader)
            await pipe.send(message_frame(FollowerCodec().fetch(KEY, fetch("s3")) + b"\xff"))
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
        lead.output.add_message(junk)
        await declare(*await ends.next())
        assert follow.lost


async def test_batch_with_wrong_length_ends_the_link():
    async with pair() as (follow, lead, ends, _):
        await declare(follow, lead)
        lead.send_data(KEY, data(1, 0, 100), bytes(99))
        await ends.next()
        assert "99 bytes of batches where 100" in follow.lost


async def test_data_links_work_beside_control_links():
    async with net() as made:
        one, other = await made.add(Node(own(1))), await made.add(Node(own(2)))
        ends = Ends(one, other)
        made.nursery.start_soon(ends.run)
        await linked(one, other)
        await declare(*await ends.next())
