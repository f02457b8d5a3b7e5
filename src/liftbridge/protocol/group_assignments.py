"""Converts between partitions and the `PartitionAssignment` messages of consumer groups."""

from __future__ import annotations

from collections.abc import Iterable

from liftbridge.proto import api_pb2


def encode_assignments(partitions: Iterable[tuple[str, int]]) -> list[api_pb2.PartitionAssignment]:
    by_stream: dict[str, list[int]] = {}
    for stream, partition in partitions:
        by_stream.setdefault(stream, []).append(partition)
    return [
        api_pb2.PartitionAssignment(stream=name, partitions=numbers) for name, numbers in by_stream.items()
    ]


def decode_assignments(entries: Iterable[api_pb2.PartitionAssignment]) -> frozenset[tuple[str, int]]:
    return frozenset((entry.stream, number) for entry in entries for number in entry.partitions)
