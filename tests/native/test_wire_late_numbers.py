"""A stream that records another one's subject stores each number once, in whatever order they arrive."""

import random
import uuid

import pytest
from replica_logs import Replica
from rounds import soak

pytestmark = pytest.mark.usefixtures("unsynced")


@pytest.fixture
def replicas(tmp_path):
    stream_id = uuid.uuid4()
    opened = [Replica(tmp_path / str(size), stream_id, size) for size in (4000, 7000)]
    yield opened
    for replica in opened:
        replica.log.close()


def record(replica, number, producer=1, **fields):
    """Return the offset of a message that was published to another stream."""
    return replica.publish(producer, number, stream="other", **fields)


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(soak(4, 100)))
@pytest.mark.parametrize("removes", [False, True])
def test_each_number_is_stored_once_through_truncations_restarts_and_failovers(replicas, removes, seed):
    draw = random.Random(seed)
    leader, follower = replicas
    stored = {}  # the offsets, by number and producer
    for _ in range(200):
        first, producer = draw.randrange(200), draw.randrange(1, 3)
        for number in range(first, first + draw.randint(1, 5)):
            offset = stored.setdefault((number, producer), leader.log.next_offset)
            assert record(leader, number, producer) == offset
        match draw.randrange(40):
            case 0 | 1 if removes:
                draw.choice(replicas).compact()
            case 0 | 1:
                end = max(follower.log.next_offset, leader.log.next_offset - draw.randrange(20))
                end = leader.log.truncation.truncate(end)
                stored = {each: offset for each, offset in stored.items() if offset < end}
                leader.lead()
            case 2 | 3:
                draw.choice(replicas).restart()
            case 4 | 5:
                follower.copy(leader, draw.randrange(1, 5))
            case 6:
                follower.copy(leader)
                leader, follower = follower, leader
                leader.lead()
    assert leader.log.next_offset == len(stored)


def test_descending_numbers_are_recognized_after_a_restart_and_by_a_follower(replicas):
    leader, follower = replicas
    numbers = range(100, 0, -2)
    assert [record(leader, number) for number in numbers] == list(range(50))
    follower.copy(leader)
    follower.lead()
    leader.restart()
    for replica in replicas:
        assert [record(replica, number) for number in numbers] == list(range(50))


def test_truncation_forgets_only_the_late_numbers_that_it_removes(replicas):
    replica, _ = replicas
    assert [record(replica, number) for number in (9, 3, 4, 5, 1)] == [0, 1, 2, 3, 4]
    replica.log.truncation.truncate(3)
    replica.lead()
    assert [record(replica, number) for number in (1, 5, 4, 3, 9)] == [3, 4, 2, 1, 0]


def test_late_numbers_are_forgotten_once_they_cannot_be_repeated(replicas):
    replica, _ = replicas
    for number in 1000, *range(0, 1000, 2):
        record(replica, number)
    size = replica.log.deduplication.producers_size
    record(replica, 1001, unacked=1)
    assert replica.log.deduplication.producers_size < size / 10
