"""The order in which senders get a link."""

import pytest

from liftbridge.util.fair_queue import FairQueue

pytestmark = pytest.mark.quick


def test_small_request_passes_large_ones_which_keep_their_order():
    queue = FairQueue()
    for sender, size in ("first", 1000), ("second", 1000), ("small", 10):
        queue.add(sender, size)
    assert [queue.pop() for _ in range(len(queue))] == ["small", "first", "second"]


def test_small_request_passes_a_crowd_that_is_being_served():
    queue = FairQueue()
    for sender in range(100):
        queue.add(sender, 1000)
    assert [queue.pop() for _ in range(50)] == list(range(50))
    queue.add("small", 10)
    assert queue.pop() == "small"


def test_neither_large_nor_small_requests_starve():
    sizes = {"large": 1000, "small": 10}
    sent = dict.fromkeys(sizes, 0)
    queue = FairQueue()
    for sender, size in sizes.items():
        queue.add(sender, size)
    for _ in range(1010):
        sender = queue.pop()
        sent[sender] += sizes[sender]
        queue.add(sender, sizes[sender])
    assert sent["large"] <= sent["small"] <= 2.1 * sent["large"]


def test_sender_that_has_left_loses_its_place():
    queue = FairQueue()
    for sender in "abcd":
        queue.add(sender, 10)
    queue.discard("a")
    queue.discard("b")
    queue.add("a", 10)
    assert [queue.pop() for _ in range(len(queue))] == ["c", "d", "a"]
