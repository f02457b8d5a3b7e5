"""A log knows the producer numbers of its removed messages after a restart, and so does a copy of it."""

from __future__ import annotations

import errno
import random
import uuid
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from receiver import IN_DOUBT
from replica_logs import UNLIMITED, Replica
from rounds import soak

from liftbridge._log import DeduplicationState
from liftbridge.log import saved_producers

pytestmark = pytest.mark.usefixtures("unsynced")

RESENT = 31_000  # the age that a lane gives a message which it resends after a second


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
