"""A log knows the producer numbers of its removed messages after a restart, and so does a copy of it."""

from __future__ import annotations

import errno
import itertools
import random
import time
import uuid
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from receiver import IN_DOUBT, Receiver, publish
from rounds import soak

from liftbridge._log import DeduplicationState, ReceivedBatches
from liftbridge.log import DiskBandwidthThrottle, Log, LogOptions, saved_producers

pytestmark = pytest.mark.usefixtures("unsynced")

UNLIMITED = DiskBandwidthThrottle(0)
RESENT = 31_000  # the age that a lane gives a message which it resends after a second


class Replica:
    """A log that stores messages as a leader, or copies them as a follower."""

    def __init__(self, directory, stream_id, segment_bytes=1500):
        options = LogOptions(segment_max_bytes=segment_bytes, compact=True, compact_min_dirty_ratio=0)
        self._of_log = {"stream_id": stream_id, "partition": 0, "options": options}
        self._names = (directory / f"unused{number}" for number in itertools.count())
        self.log = Log.open(directory / "log", **self._of_log)
        self.file = self.log.directory / "producers"
        self.lead()

    def lead(self):
        log = self.log
        log.deduplication.truncate(log.next_offset)
        self._receiver = Receiver(
            next(self._names), deduplication=log.deduplication, next_offset=log.next_offset
        )
        self._receiver.log = log

    def restart(self):
        self.log.close()
        self.log = Log.open(self.log.directory, **self._of_log)
        self.lead()

    def publish(self, producer, number, key=b"key", **fields):
        return publish(
            self._receiver, producer, number, now=time.time_ns(), key=key, unacked=number, **fields
        )

    def compact(self):
        self.log.compaction.compact(time.time_ns(), self.log.next_offset, UNLIMITED)

    def copy(self, leader, batches=1 << 30):
        """Do what a fetcher does."""
        log, source = self.log, leader.log
        if log.next_offset < source.start_offset:
            log.truncation.begin_at(source.start_offset)
        for _ in range(batches):
            if removed_end := log.deduplication.unsaved_removals_end:
                table = log.import_producers(source.export_producers(), removed_end)
                log.deduplication.take_producers(table)
            if log.next_offset == source.next_offset:
                return
            data, _ = source.reader.read_batches(log.next_offset, 0, 400)
            received = ReceivedBatches(data, log.next_offset)
            log.writer.append_batches(received, received.number)


@pytest.fixture
def replicas(tmp_path):
    stream_id = uuid.uuid4()
    opened = [Replica(tmp_path / str(size), stream_id, size) for size in (1500, 2300)]
    yield opened
    for replica in opened:
        replica.log.close()


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(soak(4, 40)))
def test_every_retry_gets_its_first_offset_and_every_new_message_is_stored(replicas, seed):
    draw = random.Random(seed)
    leader, follower = replicas
    stored = {}  # by producer: the offsets of its messages
    for _ in range(500):
        producer = draw.randrange(1, 60)
        offsets = stored.setdefault(producer, [])
        number = draw.randrange(len(offsets) + 1) if draw.random() < 0.3 else len(offsets)
        if number == len(offsets):
            offsets.append(leader.log.next_offset)
        key = b"%d" % draw.randrange(8)
        assert leader.publish(producer, number, key, age=RESENT) == offsets[number]
        replica = draw.choice(replicas)
        held = range(replica.log.start_offset, replica.log.next_offset)
        match draw.randrange(100):
            case 0 | 1 | 2 | 3:
                replica.compact()
            case 4 if held:
                leader.log.retention.drop_before(draw.choice(held) + 1)
            case 5 | 6 if held:
                replica.log.erasure.erase([draw.choice(held)], UNLIMITED)
            case 7 | 8 | 9:
                replica.restart()
            case 10 | 11 | 12:
                follower.copy(leader, draw.randrange(1, 5))
            case 13:
                follower.copy(leader)
                leader, follower = follower, leader
                leader.lead()


def remove_two(replica):
    assert [replica.publish(1, 0), replica.publish(2, 0)] == [0, 1]
    replica.log.erasure.erase([0, 1], UNLIMITED)


def test_table_of_a_truncated_history_is_not_used(replicas):
    replica, _ = replicas
    remove_two(replica)
    replica.log.truncation.truncate(0)
    replica.log.writer.begin_epoch(5)
    replica.log.writer.append_gap(2)
    replica.restart()
    assert replica.publish(1, 0, age=RESENT) == IN_DOUBT


def test_table_of_a_truncated_history_is_not_used_when_the_log_begins_after_it(replicas):
    for replica, start in zip(replicas, (2, 10), strict=True):
        remove_two(replica)
        replica.log.truncation.truncate(0)
        replica.log.truncation.begin_at(start)
        replica.restart()
        assert replica.publish(1, 0, age=RESENT) == IN_DOUBT


def test_follower_that_leads_before_it_has_caught_up_stores_what_it_lacks(replicas):
    leader, follower = replicas
    assert [leader.publish(producer, 0, b"%d" % producer) for producer in range(1, 13)] == list(range(12))
    leader.log.erasure.erase([0, 11], UNLIMITED)
    follower.copy(leader, 2)
    end = follower.log.next_offset
    assert end < 11
    follower.lead()
    assert [follower.publish(producer, 0, age=RESENT) for producer in (1, 12)] == [0, end]


@pytest.mark.parametrize("damage", ["cut off", "flipped bit", "another log"])
def test_damaged_table_is_not_used(tmp_path, replicas, damage):
    replica, _ = replicas
    remove_two(replica)
    content = bytearray(replica.file.read_bytes())
    if damage == "another log":
        other = Replica(tmp_path / "other", uuid.uuid4())
        remove_two(other)
        other.log.close()
        content = other.file.read_bytes()
    elif damage == "cut off":
        del content[30:]
    else:
        content[-20] ^= 1
    replica.file.write_bytes(content)
    assert replica.log.export_producers() == b""
    replica.restart()
    assert replica.publish(1, 0, age=RESENT) == IN_DOUBT


def test_later_table_does_not_hide_what_a_lost_one_knew(replicas):
    replica, _ = replicas
    remove_two(replica)
    replica.file.unlink()
    assert replica.publish(3, 0) == 2
    replica.log.erasure.erase([2], UNLIMITED)
    replica.restart()
    assert [replica.publish(producer, 0, age=RESENT) for producer in (1, 3)] == [IN_DOUBT, 2]


def test_retention_frees_a_disk_that_has_no_room_for_the_table(replicas, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    replica, _ = replicas
    replica.publish(1, 0)
    monkeypatch.setattr(saved_producers, "replace_log_file", fail)
    assert replica.log.retention.drop_before(1) == 1


@given(st.lists(st.binary(min_size=56, max_size=56), max_size=4), st.binary(min_size=64, max_size=64))
def test_any_table_can_be_loaded_and_used(producers, chunk):
    table = b"".join(each + (1).to_bytes(8, "little") + chunk for each in producers)
    for data in (table, table[:-1]):
        known = DeduplicationState()
        saved = SimpleNamespace(end=1 << 40, complete_since=0, removed_end=0, removed_until=0, table=data)
        known.load_producers(saved, 0)
        known.save_producers()
        known.truncate(0)
