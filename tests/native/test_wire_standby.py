"""The buffer of a standby with its rules (`core/replication/standby.py`), fed by real sinks and logs."""

import random
from collections import Counter, deque
from types import SimpleNamespace

import pytest
from callers import publish_envelope
from harness import run_command
from receiver import Receiver

from liftbridge._log import DeduplicationState
from liftbridge.core.replication.standby import MAX_SKEW, USUAL_SKEW, StandbyState, interleave, without_newer
from liftbridge.log import ReceivedBatches
from liftbridge.native._wire import (
    KeyRouterSink,
    MessageCollectingSink,
    NatsParser,
    StandbyBuffer,
    StandbyMemory,
    StandbyMode,
)
from liftbridge.proto import api_pb2
from liftbridge.protocol.keys import partition_of_key


def delivered(*values):
    return b"".join(b"MSG foo 1 %d\r\n%s\r\n" % (len(value), value) for value in values)


class Pair:
    """A leader and a standby."""

    def __init__(self, directory):
        self.known = DeduplicationState()
        self.leader = Receiver(directory / "leader", deduplication=self.known)
        self.follower = Receiver(directory / "standby")
        self.use(StandbyMemory(1 << 24))

    def use(self, memory):
        self.buffer = self.follower.sink.standby = StandbyBuffer(memory)
        self.state = StandbyState(self.buffer)

    def hear(self, *values):
        self.follower.receive(delivered(*values))

    def store(self, *values):
        return self.store_raw(delivered(*values))

    def store_raw(self, messages):
        """Let the leader store messages, and return the fingerprints that a follower would find."""
        log, first = self.leader.log, self.leader.log.next_offset
        self.leader.receive(messages)
        payload, _ = log.reader.read_batches(first, 0)
        return ReceivedBatches(payload, first).fingerprints(0)

    def replicate(self, *values):
        self.buffer.add_records(self.store(*values))

    def check(self, *times, **options):
        for now in times:
            self.state.sample(now, now)
            self.state.checkpoint(now, now, self.leader.log.next_offset, same_nats=True, **options)
            missed = self.state.commit(self.leader.log.next_offset)
        return missed

    @property
    def held(self):
        return self.buffer.read(0, self.buffer.position, 1 << 30)[0].split(b"\r\n")[1::2]


@pytest.fixture
def pair(tmp_path):
    pair = Pair(tmp_path)
    yield pair
    pair.leader.log.close()
    pair.follower.log.close()


@pytest.mark.parametrize("kinds", [1, 3, 300])
def test_each_record_cancels_the_oldest_equal_message_until_it_is_truncated(pair, kinds):
    chance, heard, log, committed = random.Random(kinds), [], [], 0
    hashes = {value: pair.store(value)[8:] for value in (b"%d" % each for each in range(kinds))}
    for _ in range(1000):
        value, step = chance.choice([*hashes]), chance.random()
        if step < 0.45:
            heard.append(value)
            pair.hear(value)
        elif step < 0.94:
            pair.buffer.add_records(len(log).to_bytes(8, "little") + hashes[value])
            log.append(value)
        elif step < 0.96:
            del log[chance.randint(committed, len(log)) :]
            pair.buffer.truncate(len(log))
        else:
            pair.buffer.release(committed := chance.randint(committed, len(log)))
        stored, expected = Counter(log), []
        for each in heard:
            stored[each] -= 1
            expected += [each] * (stored[each] < 0)
        assert pair.held == expected


@pytest.mark.parametrize("kinds", [1, 3, 10**12])
@pytest.mark.parametrize("seed", range(8))
def test_standby_that_begins_in_the_middle_loses_nothing(pair, kinds, seed):
    """One message is published per tick, and each path has its own delay."""
    chance, tick = random.Random(seed), USUAL_SKEW / 10
    to_leader, to_follower, subscribed = (chance.randrange(9) for _ in range(3))
    replication, end = chance.randrange(1, 30), chance.randrange(150, 200)
    sent = [b"%d" % chance.randrange(kinds) for _ in range(end)]
    on_the_way, stored = deque(), 0
    for now in range(end):
        if now >= to_leader:
            on_the_way.append(pair.store(sent[now - to_leader]))
        if len(on_the_way) > replication:
            pair.buffer.add_records(on_the_way.popleft())
            pair.state.commit(stored := stored + 1)
        if now - to_follower >= 33 - to_leader + subscribed:
            pair.hear(sent[now - to_follower])
        if now >= 33 and now % 11 == 0:
            pair.state.sample(now * tick, now * tick)
            pair.state.checkpoint(now * tick, now * tick, pair.leader.log.next_offset, same_nats=False)
    pair.hear(*sent[end - to_follower :])
    assert pair.state.is_complete
    assert pair.held[stored - end :] == sent[stored:]
    assert len(pair.held) - (end - stored) <= (20 if kinds <= 3 else 0)


def test_slow_first_checkpoint_repeats_no_distinct_message(pair):
    for now in (0, 0.11, 0.22):
        pair.state.sample(now, now)
    pair.hear(b"stored")
    pair.replicate(b"stored")
    pair.state.checkpoint(0.11, 0.3, 1, same_nats=False)
    for now in (0.33, 0.44):
        pair.state.sample(now, now)
        pair.state.checkpoint(now, now, 1, same_nats=False)
        pair.state.commit(1)
        assert pair.held == []
    assert pair.state.is_complete


def test_messages_are_forgotten_only_after_a_committed_checkpoint_of_the_current_leader(pair):
    pair.check(0, 1, 2)
    pair.hear(b"missed")
    assert pair.check(3, 4) is None
    pair.state.sample(100, 100)
    pair.state.checkpoint(100, 100, 1, same_nats=True)
    pair.state.commit(0)
    pair.state.follow(2)
    pair.state.commit(1)
    assert pair.held == [b"missed"]
    assert pair.check(101) is not None
    assert (pair.held, pair.buffer.size) == ([], 0)


def test_standby_that_has_missed_a_message_is_incomplete_until_it_has_aligned_again(pair):
    pair.check(0, 1, 2)
    pair.replicate(b"on")
    pair.check(3, 3 + MAX_SKEW)
    assert not pair.state.is_complete
    pair.check(10, 11)
    pair.hear(b"on")
    assert (pair.state.is_complete, pair.held) == (True, [b"on"])


def test_duplicates_of_a_new_leader_cancel_nothing(pair):
    pair.check(0, 1, 2)
    pair.hear(b"on")
    pair.replicate(b"on", b"on")
    pair.check(2.2, 2.4, 2.6, 2.8, generation=1)
    pair.hear(b"on")
    assert (pair.state.is_complete, pair.held) == (True, [b"on"])


def test_duplicate_does_not_leave_a_stale_value(pair):
    pair.hear(b"on", b"on", b"off")
    pair.replicate(b"on", b"off")
    pair.buffer.repeat_newest()
    assert pair.held == [b"on", b"off"]


@pytest.mark.parametrize(
    ("fields", "is_held"),
    [
        ({}, True),
        ({"ackInbox": "a", "ackPolicy": api_pb2.NONE}, True),
        ({"ackInbox": "a"}, False),
        ({"subject": "foo", "stream": "orders"}, False),
    ],
)
def test_envelopes_are_held_only_if_no_publisher_would_retry(pair, fields, is_held):
    message = api_pb2.Message(key=b"k", headers={"h": b"1"}, **fields)
    pair.hear(envelope := publish_envelope(message.SerializeToString()))
    assert pair.held == [envelope] * is_held
    pair.replicate(envelope)
    pair.buffer.release(1)
    assert pair.buffer.size == 0


def share_subjects(pair, *, has_rival=False):
    """Tell both sinks whether a second stream acks the envelopes that name no stream."""
    for receiver in (pair.leader, pair.follower):
        receiver.sink.classifier.shares_envelope_acks = has_rival


@pytest.mark.parametrize(
    ("fields", "has_rival", "is_held"),
    [
        ({"subject": "foo"}, False, True),
        ({"subject": "foo", "stream": "orders"}, True, False),
        ({"ackInbox": "a"}, False, False),
        ({"ackInbox": "a"}, True, True),
        ({"ackInbox": "a", "stream": "orders"}, True, False),
        ({"ackInbox": "a", "stream": "other"}, False, True),
        ({"ackInbox": "a", "stream": "other", "producer": 7}, False, True),
        ({"ackInbox": "a", "stream": "other", "events": [{"value": b"1"}, {"value": b"2"}]}, False, True),
    ],
)
def test_envelopes_are_held_if_another_stream_acks_them(pair, fields, has_rival, is_held):
    share_subjects(pair, has_rival=has_rival)
    message = api_pb2.Message(key=b"k", headers={"h": b"1"}, **fields)
    pair.hear(envelope := publish_envelope(message.SerializeToString()))
    assert pair.held == [envelope] * is_held
    pair.replicate(envelope)
    pair.buffer.release(pair.leader.log.next_offset)
    assert pair.buffer.size == 0


def with_inbox(inbox):
    return publish_envelope(api_pb2.Message(value=b"v", ackInbox=inbox).SerializeToString())


def set_awaited(sink, rule, is_awaited):
    """Change one of the rules that decide whether a message from `with_inbox` is awaited."""
    if rule == "second stream":
        sink.classifier.shares_envelope_acks = not is_awaited
    else:
        setattr(sink.checker, rule, is_awaited)


@pytest.mark.parametrize("rule", ["second stream", "check_offsets"])
@pytest.mark.parametrize("was_awaited", [False, True])
@pytest.mark.parametrize("modes", [("HOLD_ALL", "RECORD"), ("RECORD", "HOLD_ALL"), ("RECORD", "LEAD")])
def test_two_copies_of_a_message_match_although_its_kind_has_changed(pair, rule, was_awaited, modes):
    share_subjects(pair, has_rival=True)
    for mode, is_awaited in zip(modes, (was_awaited, not was_awaited), strict=True):
        pair.buffer.mode = StandbyMode[f"STANDBY_{mode}"]
        set_awaited(pair.follower.sink, rule, is_awaited)
        pair.hear(with_inbox("a"))
        pair.buffer.truncate(1)  # this matches everything again
    pair.buffer.release(1)
    assert (pair.buffer.size, pair.follower.log.next_offset) == (0, 0)


def test_message_that_has_become_awaited_finds_its_copy_among_equal_ones(pair):
    share_subjects(pair, has_rival=True)
    for held, recorded in (("abcd", "bd"), ("ef", "e")):
        pair.buffer.mode = StandbyMode.STANDBY_HOLD_ALL
        set_awaited(pair.follower.sink, "second stream", False)
        pair.hear(*map(with_inbox, held))
        pair.buffer.mode = StandbyMode.STANDBY_RECORD
        set_awaited(pair.follower.sink, "second stream", True)
        pair.hear(*map(with_inbox, recorded))
    assert pair.held == [*map(with_inbox, "acf")]


@pytest.mark.parametrize(("held", "recorded"), [("a", "b"), ("a", ""), ("", "a")])
def test_awaited_message_matches_no_other_one_with_the_same_content(pair, held, recorded):
    for mode, inbox in ((StandbyMode.STANDBY_HOLD_ALL, held), (StandbyMode.STANDBY_RECORD, recorded)):
        pair.buffer.mode = mode
        pair.hear(with_inbox(inbox))
    assert pair.held == [with_inbox(held)]


def test_resent_copy_is_forgotten_when_its_original_is_committed(pair):
    share_subjects(pair)
    message = api_pb2.Message(value=b"v", stream="other", ackInbox="a", producer=7)
    pair.hear(envelope := publish_envelope(message.SerializeToString()), envelope)
    pair.replicate(envelope)
    assert pair.held == [envelope]
    pair.buffer.forget_duplicates(pair.known, 0)
    assert pair.held == [envelope]
    pair.buffer.forget_duplicates(pair.known, 1)
    assert pair.held == []
    pair.buffer.release(1)
    assert pair.buffer.size == 0


def test_resent_copy_is_forgotten_if_its_original_came_after_higher_numbers(pair):
    share_subjects(pair)
    messages = [api_pb2.Message(value=b"%d" % n, stream="other", producer=7, number=n) for n in (9, 2)]
    newer, late = (publish_envelope(message.SerializeToString()) for message in messages)
    pair.hear(newer, late, late)
    pair.replicate(newer, late)
    assert pair.held == [late]
    pair.buffer.forget_duplicates(pair.known, 2)
    assert pair.held == []


def test_marked_records_pass_verification(pair):
    assert pair.store(b"plain")
    pair.leader.log.close()
    verified = run_command("log", "verify", str(pair.leader.log.directory))
    assert verified.status == 0, verified.out


def test_flood_evicts_its_own_oldest_messages(pair):
    pair.use(memory := StandbyMemory(100_000))
    pair.check(0, 1, 2)
    pair.hear(*(sent := [b"%d" % number for number in range(2000)]))
    assert (pair.state.is_complete, pair.held) == (False, sent[pair.buffer.evicted :])
    flooded = pair.buffer
    pair.use(memory)
    pair.hear(*sent[:10])
    assert pair.held == sent[:10]
    assert memory.limit / 2 < memory.used <= memory.limit
    del flooded
    assert memory.used == pair.buffer.size


def test_router_gives_each_message_to_the_partition_of_its_key():
    router, parser = KeyRouterSink(300, 2, b"private."), NatsParser()
    sinks = [MessageCollectingSink(SimpleNamespace(on_messages=lambda: None)) for _ in range(299)]
    for number, sink in enumerate(sinks):
        router.set_sink(number, sink)
    parser.attach(1, router)
    keys = [b"a.%d" % number for number in range(2000)]
    parser.feed(b"".join(b"MSG %s.x 1 0\r\n\r\n" % key for key in (*keys, b"private.1")))
    parser.feed(delivered(publish_envelope(api_pb2.Message(key=keys[0]).SerializeToString())))
    parser.dispatch_messages(0)
    expected = Counter(partition_of_key(key, 300) for key in (*keys, keys[0]))
    assert [len(sink.take()) for sink in sinks] == [expected[number] for number in range(299)]


def with_headers(value, *lines):
    block = b"\r\n".join([b"NATS/1.0", *lines, b"", b""])
    return b"HMSG foo 1 %d %d\r\n%s%s\r\n" % (len(block), len(block + value), block, value)


@pytest.mark.parametrize(
    ("heard", "is_equal"),
    [
        ((b"a: 1", b"b: 2"), True),
        ((b"Nats-Trace-Origin-Account: A", b"a: 1", b"b: 2", b"Nats-Trace-Hop: 2.1"), True),
        ((b"a: 1", b"Nats-Trace-Hop: 1", b"b: 3"), False),
        ((b"a: 1", b"Nats-Trace-Hop: 1"), False),
    ],
)
def test_only_the_headers_of_nats_tracing_are_ignored(pair, heard, is_equal):
    pair.follower.receive(with_headers(b"value", *heard))
    pair.buffer.add_records(pair.store_raw(with_headers(b"value", b"a: 1", b"Nats-Trace-Hop: 1", b"b: 2")))
    assert (not pair.held) == is_equal


def test_coverage_advances_only_with_committed_checkpoints(pair):
    pair.check(1.0, 1.2, 1.4, 1.6)
    assert pair.state.covered_until == 1.6
    pair.replicate(b"uncommitted")
    pair.state.checkpoint(2.0, 2.0, pair.leader.log.next_offset, same_nats=True)
    pair.state.commit(0)
    assert pair.state.covered_until == 1.6


@pytest.mark.parametrize("kinds", [1, 3, 300])
@pytest.mark.parametrize("seed", range(5))
def test_awaited_messages_take_their_places_among_those_of_a_standby(pair, kinds, seed):
    """The leader has missed the first messages, which may equal later ones."""
    chance = random.Random(seed)
    missed = [b"%d" % chance.randrange(kinds) for _ in range(chance.randrange(10))]
    heard = [b"%d" % chance.randrange(kinds) for _ in range(30)]
    for number in range(5):
        message = api_pb2.Message(value=b"%d" % number, ackInbox="inbox")
        heard.insert(chance.randrange(len(heard)), publish_envelope(message.SerializeToString()))
    buffer = pair.buffer
    buffer.mode = StandbyMode.STANDBY_HOLD_ALL
    pair.hear(*heard)
    buffer.mode, buffer.recovered = StandbyMode.STANDBY_RECORD, []
    pair.hear(*missed, *filter(bytes.isdigit, heard))
    merged = interleave(buffer.recovered, buffer.matches(0), buffer.take_awaited(buffer.position))
    assert b"".join(merged) == delivered(*missed, *heard)
    assert not pair.held


def test_message_that_arrives_during_a_fetch_is_not_taken_for_an_equal_older_one():
    recovered = [(1, b"missed"), (2, b"b"), (1, b"a"), (3, b"c")]
    assert without_newer([(2, 10), (1, 11), (3, 12), (1, 13)], recovered) == [(2, 10), (1, 11), (3, 12)]
    assert without_newer([(2, 10), (3, 12), (2, 13)], recovered) == [(2, 10), (3, 12)]
    from_another_nats_server = [(1, 10), (3, 11), (2, 12)]
    assert without_newer(from_another_nats_server, recovered) == from_another_nats_server


def test_messages_of_mixed_sizes_stay_intact_and_within_the_limit(tmp_path):
    pair, chance = Pair(tmp_path), random.Random(1)
    pair.use(memory := StandbyMemory(1 << 20))
    heard = [b"%0*d" % (chance.choice((5, 5, 5, 100, 3000, 20_000)), number) for number in range(2000)]
    for value in heard:
        pair.hear(value)
        assert pair.buffer.size == memory.used <= memory.limit
    assert pair.buffer.evicted
    assert pair.buffer.take(pair.buffer.position, 1 << 30) == delivered(*heard[pair.buffer.evicted :])
    assert memory.used == 0
