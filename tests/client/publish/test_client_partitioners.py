"""Partitioners choose the same partitions as the official Go client."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from liftbridge.client import RoundRobin, by_key, partition_of_key

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("key", "partitions", "expected"),
    [
        (b"key", 3, 1),  # CRC-32 2324736937; a signed remainder would be -1
        (b"", 3, 0),
        (b"abc,foo,2", 5, 2),  # CRC-32 850748977
        (b"__group:g1,orders,0", 10, 1),  # CRC-32 810843241
        (b"key", 2324736938, 2324736937),
    ],
)
def test_key_partitioner_matches_the_go_client(key, partitions, expected):
    assert partition_of_key(key, partitions) == expected
    assert by_key("any", key, b"", partitions) == expected


@given(st.binary(), st.integers(1, 1000))
def test_any_key_maps_to_an_existing_partition(key, partitions):
    assert 0 <= partition_of_key(key, partitions) < partitions


def test_round_robin_counts_per_stream():
    choose = RoundRobin()
    first = choose("a", b"", b"", 3)
    choose("b", b"", b"", 3)
    assert [choose("a", b"", b"", 3) for _ in range(3)] == [(first + step) % 3 for step in (1, 2, 3)]


def test_new_round_robin_partitioners_begin_at_all_partitions():
    assert {RoundRobin()("a", b"", b"", 3) for _ in range(200)} == {0, 1, 2}
