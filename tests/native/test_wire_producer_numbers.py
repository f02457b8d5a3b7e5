"""Messages that are sent again, recognised by the number that their producer has given them."""

from __future__ import annotations

import itertools
import random
import time
import uuid

import pytest
from receiver import IN_DOUBT, NOW, Receiver, envelope, msg, publish, published_acks
from rounds import soak

from liftbridge._log import DeduplicationState, ReceivedBatches
from liftbridge.log import DiskBandwidthThrottle, Log, LogOptions, SharedLogResources
from liftbridge.log.clock import ClockSkewHistory
from liftbridge.log.deduplication import limit_producers
from liftbridge.log.files import index_path

SECOND = 10**9
HOUR = 3600 * SECOND
MISSING = "earlier messages of its producer are missing"


@pytest.fixture
def receiver(tmp_path):
    return Receiver(tmp_path / "log", deduplication=DeduplicationState())


def test_next_number_is_stored_and_repeated_one_gets_the_ack_of_the_first(receiver):
    sent = [(1, 0), (1, 1), (2, 0), (1, 1), (1, 0), (1, 2), (2, 0)]
    assert [publish(receiver, *each, unacked=each[1]) for each in sent] == [
        0, 1, 2, 1, 0, 3, 2,
    ]  # fmt: skip
    assert len(receiver.messages()) == 4


def test_envelopes_that_name_no_stream_are_numbered_for_their_subjects(receiver):
    subjects = [b"foo", b"shop.orders", b"shop.refunds"]
    sent = [(subject, number) for number in range(3) for subject in subjects]
    for _ in range(2):
        for subject, number in sent:
            numbered = envelope(value=b"%d" % number, producer=77, number=number, unacked=number)
            receiver.receive(msg(numbered, subject))
    assert [(each.subject.encode(), int(each.value)) for each in receiver.messages()] == sent
    assert publish(receiver, 77, 1) == 3, "the partition's own subject keeps the id that logs already contain"


def test_message_behind_a_gap_is_refused_until_the_gap_is_closed(receiver):
    assert publish(receiver, 1, 0) == 0
    assert publish(receiver, 1, 2, unacked=1) == MISSING
    assert publish(receiver, 1, 1) == 1
    assert publish(receiver, 1, 2) == 2


def test_unknown_producer_begins_with_its_oldest_message_without_an_ack(receiver):
    assert publish(receiver, 1, 7, unacked=1) == MISSING
    assert publish(receiver, 1, 6) == 0
    assert publish(receiver, 1, 7, unacked=1) == 1


def test_messages_that_never_come_again_are_no_gap(receiver):
    """They were refused or given up, or another leader had acked and lost them."""
    assert publish(receiver, 1, 0) == 0
    assert publish(receiver, 1, 5) == 1
    assert publish(receiver, 1, 3) == IN_DOUBT  # a late copy of one that was given up
    assert publish(receiver, 1, 6, unacked=1) == 2
    assert publish(receiver, 1, 5) == 1


def test_refusal_for_a_gap_waits_until_the_leader_may_send_acks(receiver):
    receiver.receive(msg(envelope(value=b"a", stream="orders", ackInbox="a")))
    receiver.receive(
        msg(envelope(value=b"b", stream="orders", ackInbox="b", producer=1, number=5, unacked=5))
    )
    assert receiver.sink.acks.refusals() == b""
    assert receiver.sink.acks.release(0, 0, NOW) == b""
    assert [inbox for inbox, _ in published_acks(receiver.sink.acks.release(1, 0, NOW))] == ["a", "b"]


def test_message_refused_for_good_does_not_stop_the_later_ones(receiver):
    receiver.sink.checker.check_offsets = True
    assert publish(receiver, 1, 0, offset=-1) == 0
    assert publish(receiver, 1, 1, offset=9) == "INCORRECT_OFFSET"
    assert publish(receiver, 1, 2, offset=-1, unacked=2) == 1
    assert publish(receiver, 1, 1, offset=9, unacked=1) == IN_DOUBT
    assert publish(receiver, 1, 0, offset=-1) == 0
    assert publish(receiver, 2, 0, offset=9) == "INCORRECT_OFFSET"
    assert publish(receiver, 2, 1, offset=-1) == 2


def test_message_with_a_known_id_does_not_stop_the_later_ones(tmp_path):
    known = DeduplicationState()
    known.configure(HOUR, 1 << 20)
    receiver = Receiver(tmp_path / "log", deduplication=known)
    message = {"headers": {"Nats-Msg-Id": b"1"}}
    receiver.receive(msg(envelope(value=b"a", **message)))
    repeated = envelope(stream="orders", producer=1, number=0, ackInbox="in", **message)
    receiver.receive(msg(repeated))
    ((_, ack),) = receiver.acks()
    assert (ack.offset, ack.duplicate) == (0, True)
    assert publish(receiver, 1, 1, unacked=1) == 1


def test_reason_of_a_refusal_does_not_depend_on_the_number(receiver):
    reason = "the header Nats-TTL is not a duration; write seconds, a duration such as 1h30m, or never"
    assert publish(receiver, 1, 0, headers={"Nats-TTL": b"soon"}) == reason


def test_message_that_could_not_be_appended_can_be_sent_again(receiver):
    assert publish(receiver, 1, 0) == 0
    receiver.on_messages = lambda: receiver.sink.refuse(NOW)
    receiver.sink.checker.refusal = "UNKNOWN", "the disk is full"
    assert publish(receiver, 1, 1) == "the disk is full"
    assert publish(receiver, 2, 0) == "the disk is full"
    del receiver.on_messages
    assert [publish(receiver, 1, 1), publish(receiver, 2, 0)] == [1, 2]


def test_stream_on_the_same_subject_stores_what_it_has_not_seen(receiver):
    """It may have been created after the producer, and nobody sends it the earlier messages."""
    assert publish(receiver, 1, 7, stream="other") == 0
    assert publish(receiver, 1, 7, stream="other") == 0
    assert publish(receiver, 1, 9, stream="other", unacked=3) == 1
    assert publish(receiver, 1, 8, stream="other", unacked=3) == 2
    assert publish(receiver, 1, 9, stream="other", unacked=3) == 1


def test_stream_on_the_same_subject_stores_late_messages_once(receiver):
    sent = [90, 20, 21, 22, 5, 6, 91]
    for _ in range(2):
        offsets = [publish(receiver, 1, number, stream="other", unacked=number) for number in sent]
        assert offsets == list(range(len(sent)))


def test_old_message_of_an_unknown_producer_may_have_been_stored(receiver):
    """An idle producer is forgotten. Its messages of that time could be stored twice."""
    assert publish(receiver, 1, 0) == 0
    for minute in range(1, 61):
        publish(receiver, 2, minute, now=NOW + minute * 60 * SECOND)
    assert publish(receiver, 1, 0, now=NOW + HOUR) == 0
    assert publish(receiver, 2, 61, now=NOW + HOUR + 1) == 61
    now = NOW + HOUR + 2 * SECOND
    assert publish(receiver, 1, 0, now=now, age=3600 * 1000 + 3000) == IN_DOUBT
    assert publish(receiver, 1, 1, now=now, age=1000, unacked=1) == MISSING
    assert publish(receiver, 1, 0, now=now, age=1000) == 62


def test_clock_that_is_set_forward_expires_no_producer(receiver):
    assert publish(receiver, 1, 0) == 0
    assert publish(receiver, 2, 0, now=NOW + 2 * HOUR) == 1
    assert publish(receiver, 1, 0, now=NOW + 2 * HOUR, age=31_000) == 0


class Restarts:
    """A log and its leader, at times around the present."""

    def __init__(self, directory):
        self.directory = directory
        self.now = time.time_ns()
        self.shared = SharedLogResources()
        self._of_log = {"stream_id": uuid.uuid4(), "partition": 0, "options": LogOptions()}
        self._names = (directory / f"unused{number}" for number in itertools.count())
        self.start()

    def start(self):
        self.log = Log.open(self.directory / "log", shared=self.shared, **self._of_log)
        self.receiver = Receiver(
            next(self._names), deduplication=self.log.deduplication, next_offset=self.log.next_offset
        )
        self.receiver.log = self.log

    def restart(self):
        self.log.close()
        self.start()

    def publish(self, producer, number, seconds=0, **fields):
        return publish(self.receiver, producer, number, now=self.now + seconds * SECOND, **fields)


@pytest.fixture
def leader(tmp_path):
    running = Restarts(tmp_path)
    yield running
    running.log.close()


def test_new_producers_are_taken_after_the_clock_was_set_back(leader):
    assert leader.publish(1, 0) == 0
    leader.restart()
    assert leader.publish(2, 0, -3600) == 1
    assert leader.publish(3, 0, -3500, age=31_000) == 2  # its first copy never came


def test_start_knows_the_last_producers_after_the_clock_was_set_back(leader):
    assert [leader.publish(1, 0, 3600), leader.publish(2, 0)] == [0, 1]
    leader.restart()
    assert [leader.publish(producer, 0, 1, age=31_000) for producer in (1, 2, 3)] == [0, 1, 2]


def test_start_knows_the_last_producers_after_the_clock_was_set_forward(leader):
    assert [leader.publish(1, 0, -7200), leader.publish(2, 0)] == [0, 1]
    history = ClockSkewHistory().after_jump(leader.now - 7199 * SECOND, 7198 * SECOND)
    leader.shared.clock.learn(history)
    leader.restart()
    assert leader.publish(1, 0, 1, age=33_000) == 0


@pytest.mark.parametrize("found", ["by the scan", "behind an index file"])
@pytest.mark.parametrize("damaged", [1, 2])
def test_start_forgets_the_producers_of_a_damaged_end(leader, found, damaged):
    for offset, (producer, number) in enumerate([(1, 0), (1, 1), (2, 0), (3, 0), (3, 1)]):
        assert leader.publish(producer, number, -5, value=b"<value %d>" % offset) == offset
    leader.log.close()
    (path,) = leader.log.directory.glob("*.log")
    path.write_bytes(path.read_bytes().replace(b"<value %d>" % damaged, b"<damaged>"))
    if found == "by the scan":
        index_path(path).unlink()
    for _ in range(2):
        leader.start()
        assert leader.publish(1, 1, 1, age=36_000) == IN_DOUBT
        assert leader.publish(2, 0, 1, age=36_000) == IN_DOUBT
        leader.log.close()
    leader.start()
    assert leader.publish(1, 2, 1) == 5


def test_offsets_of_acked_messages_are_forgotten(receiver):
    for number in range(100):
        publish(receiver, 1, number, unacked=min(number, 3))
        publish(receiver, 2, number)
    found = [publish(receiver, 1, number) for number in range(100)]
    assert found[:70] == [IN_DOUBT] * 70  # they go in chunks of a few dozen
    assert found[96:] == [192, 194, 196, 198]


def upload(receiver, producer, numbers, now=NOW, unacked=10_000):
    """Store numbers with gaps, as a partition gets them from a producer that numbers them by key."""
    fields = {"producer": producer, "unacked": unacked}  # a message without a stream name may leave gaps
    receiver.receive(b"".join(msg(envelope(number=number, **fields)) for number in numbers), now)


def test_numbers_with_gaps_take_about_two_bytes_each(tmp_path):
    known = DeduplicationState()
    receiver = Receiver(tmp_path / "log", deduplication=known)
    for producer in range(1, 21):
        upload(receiver, producer, range(0, 5000, 12))
    assert known.producers_size < 2.5 * 20 * 417
    assert [publish(receiver, 3, number) for number in (0, 12, 4992)] == [834, 835, 1250]
    assert publish(receiver, 3, 13) == IN_DOUBT


@pytest.mark.usefixtures("unsynced")
@pytest.mark.parametrize("seed", range(3))
def test_numbers_with_gaps_keep_their_offsets_through_truncations(tmp_path, seed):
    draw = random.Random(seed)
    log = Log.open(tmp_path / "x", stream_id=uuid.uuid4(), partition=0, options=LogOptions())
    receiver = Receiver(tmp_path / "log", deduplication=log.deduplication)
    receiver.log = log
    stored = {1: {}, 2: {}}  # by producer: the offset of each number
    for _ in range(600):
        producer = draw.choice([1, 2])
        first = log.deduplication.next_number(producer) + draw.choice([0, 0, 1, 40, 20_000])
        numbers = range(first, first + draw.choice([1, 1, 3, 150]))
        stored[producer].update(zip(numbers, itertools.count(log.next_offset)))
        upload(receiver, producer, numbers, unacked=(1 << 24) - 1)
        if draw.random() < 0.03:
            end = log.truncation.truncate(max(0, log.next_offset - draw.randrange(1000)))
            receiver.sink.records.skip_to(end)
            stored = {each: {n: at for n, at in known.items() if at < end} for each, known in stored.items()}
    for producer, offsets in stored.items():
        for number in draw.sample(range(max(offsets)), 100) + draw.sample(list(offsets), 500):
            assert publish(receiver, producer, number) == offsets.get(number, IN_DOUBT)
    log.close()


def test_tables_share_one_budget_that_spares_recent_producers(tmp_path):
    tables = [DeduplicationState() for _ in range(3)]
    receivers = [Receiver(tmp_path / str(at), deduplication=table) for at, table in enumerate(tables)]
    for receiver, minutes in zip(receivers, (20, 10, 2), strict=True):
        for minute in range(minutes):
            upload(receiver, minute + 1, range(0, 5000, 12), NOW + minute * 60 * SECOND)
    size = sum(table.producers_size for table in tables)
    limit_producers(tables, size, SECOND)
    assert [table.producers_count for table in tables] == [20, 10, 2]
    limit_producers(tables, size * 3 // 4, SECOND)
    assert sum(table.producers_size for table in tables) <= size * 3 // 4
    assert [table.producers_count for table in tables][1:] == [10, 2]

    limit_producers(tables, 0, HOUR)  # the producers may have been waiting for their partitions
    assert [table.producers_count for table in tables] == [2, 2, 2]
    now = NOW + 20 * 60 * SECOND
    assert publish(receivers[0], 19, 12, now=now, age=150_000) == 18 * 417 + 1
    assert publish(receivers[0], 18, 12, now=now, age=210_000) == IN_DOUBT
    assert publish(receivers[0], 99, 0, now=now, age=150_000) == 20 * 417

    limit_producers(tables, 0, SECOND + HOUR)
    assert [table.producers_count for table in tables][1:] == [0, 0]
    assert tables[1].producers_size == 0


def test_memory_holds_many_producers_and_then_forgets_the_oldest(tmp_path):
    ids = DeduplicationState()
    receiver = Receiver(tmp_path / "log", deduplication=ids)
    most = 1 << 17
    first = [msg(envelope(stream="orders", producer=each, number=0)) for each in range(1, most + 101)]
    for producer, message in enumerate(first[:200], 1):
        receiver.receive(message, NOW + producer)
    for start in range(200, len(first), 1000):
        receiver.receive(b"".join(first[start : start + 1000]), NOW + start + 1)
    assert ids.producers_count == most
    assert publish(receiver, 101, 0, now=NOW + most) == 100
    assert publish(receiver, 100, 0, now=NOW + most, age=1000) == IN_DOUBT


def test_producers_of_refused_messages_do_not_fill_the_memory(tmp_path):
    known = DeduplicationState()
    receiver = Receiver(tmp_path / "log", deduplication=known, check_offsets=True)
    most = 1 << 17
    refused = b"".join(
        msg(envelope(stream="orders", producer=each, number=0, offset=9)) for each in range(1, most + 101)
    )
    receiver.receive(refused)
    assert known.producers_count == most


@pytest.mark.soak
@pytest.mark.usefixtures("unsynced")
@pytest.mark.parametrize("compression", ["none", "lz4"])
@pytest.mark.parametrize("seed", range(soak(1, 3)))
def test_table_agrees_with_a_list_through_truncations_and_restarts(tmp_path, seed, compression):
    draw = random.Random(seed)
    options = LogOptions(segment_max_bytes=20_000, compression=compression)
    of_log = {"stream_id": uuid.uuid4(), "partition": 0, "options": options}
    log = Log.open(tmp_path / "x", **of_log)
    receiver = Receiver(tmp_path / "log", deduplication=log.deduplication)
    receiver.log = log
    stored = {}  # by producer: the offsets of its messages
    for step in range(3_000):
        producer = draw.randrange(1, 20)
        offsets = stored.setdefault(producer, [])
        number = draw.randrange(max(0, len(offsets) - 3), len(offsets) + 2)
        result = publish(receiver, producer, number, unacked=number, now=NOW + step)
        if number < len(offsets):
            assert result == offsets[number]
        elif number == len(offsets):
            assert result == log.next_offset - 1
            offsets.append(result)
        else:
            assert result == MISSING
        if draw.random() < 0.004:
            end = log.truncation.truncate(max(0, log.next_offset - draw.randrange(30)))
            stored = {each: [at for at in offsets if at < end] for each, offsets in stored.items()}
            receiver.sink.records.skip_to(end)
        if draw.random() < 0.005:
            log.close()
            log = Log.open(tmp_path / "x", **of_log)
            receiver = Receiver(
                tmp_path / f"log{step}", deduplication=log.deduplication, next_offset=log.next_offset
            )
            receiver.log = log
    assert sum(map(len, stored.values())) == len(receiver.messages()) > 300
    log.close()


@pytest.mark.parametrize("removal", ["erasure", "purge"])
@pytest.mark.parametrize("replica", ["restarted", "caught up", "caught up and restarted"])
def test_retry_of_a_removed_message_is_not_stored_again(tmp_path, removal, replica):
    """Without a saved table, as after a release before 0.8.0 has removed it."""

    def leading(log, name):
        receiver = Receiver(tmp_path / name, deduplication=log.deduplication, next_offset=log.next_offset)
        receiver.log = log
        return receiver

    of_log = {"stream_id": uuid.uuid4(), "partition": 0, "options": LogOptions()}
    log = Log.open(tmp_path / "first", **of_log)
    receiver = leading(log, "before")
    began = time.time_ns()
    for producer, number in [(1, 0), (1, 1), (2, 0)]:
        publish(receiver, producer, number, now=time.time_ns())
    if removal == "erasure":
        log.erasure.erase([1, 2], DiskBandwidthThrottle(0))
    else:
        log.retention.drop_before(3)
    (log.directory / "producers").unlink()
    assert publish(receiver, 3, 0, now=time.time_ns()) == 3
    if "caught up" in replica:
        source, log = log, Log.open(tmp_path / "second", **of_log)
        log.truncation.begin_at(source.start_offset)
        while log.next_offset < source.next_offset:
            batches = ReceivedBatches(
                source.reader.read_batches(log.next_offset, 0, 1 << 20)[0], log.next_offset
            )
            log.writer.append_batches(batches, batches.number)
    if "restarted" in replica:
        log.close()
        log = Log.open(log.directory, **of_log)

    receiver = leading(log, "after")
    now = time.time_ns() + SECOND
    age = (now - began) // 10**6 + 1
    assert publish(receiver, 1, 1, now=now, age=age) == IN_DOUBT
    assert publish(receiver, 2, 0, now=now, age=age) == IN_DOUBT
    assert publish(receiver, 3, 1, now=now, age=age) == 4  # its predecessor follows the removed ones
    assert publish(receiver, 1, 2, now=now, age=1) == 5  # it was first sent after them
