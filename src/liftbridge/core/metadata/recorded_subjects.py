"""Finds out whether a message on a NATS subject would be stored by a stream.

A stream with the subject `a` and three partitions records `a`, `a.1` and `a.2`. Subjects without wildcards
are found by a dictionary lookup, those with wildcards one by one.
"""

from __future__ import annotations

from collections.abc import Iterable

from liftbridge.core.metadata.model import Stream
from liftbridge.core.metadata.validation import MAX_PARTITIONS
from liftbridge.protocol.subjects import covers, has_wildcards

_MAX_DIGITS = len(str(MAX_PARTITIONS))


class RecordedSubjects:
    """The subjects of the given streams. Later changes of the streams have no effect."""

    def __init__(self, streams: Iterable[Stream]) -> None:
        self._partitions: dict[str, int] = {}
        self._patterns: list[tuple[list[str], int]] = []
        for stream in streams:
            for subject, count in partition_counts(stream).items():
                tokens = subject.split(".")
                if not has_wildcards(tokens):
                    self._partitions[subject] = max(count, self._partitions.get(subject, 0))
                else:
                    self._patterns.append((tokens, count))

    def __contains__(self, subject: str) -> bool:
        """Whether a stream records all messages on a subject, which may have wildcards."""
        base, number = _split(subject)
        if subject in self._partitions or number < self._partitions.get(base, 0):
            return True
        tokens = subject.split(".")
        return any(
            covers(pattern, tokens) or (number < count and covers(pattern, tokens[:-1]))
            for pattern, count in self._patterns
        )


def partition_counts(stream: Stream) -> dict[str, int]:
    """Return the subjects of partition 0, each with the number of partitions that record it or its
    suffixes."""
    return dict.fromkeys(stream.subjects, len(stream.partitions)) | dict.fromkeys(stream.zero_subjects, 1)


def _split(subject: str) -> tuple[str, int]:
    """Split the subject of a partition above 0 into the subject of its stream and its number. For any other
    subject, the number is larger than that of every partition."""
    base, _, last = subject.rpartition(".")
    return base, partition_of_token(last)


def partition_of_token(token: str) -> int:
    """Return the partition above 0 whose subject ends with a token, or a number above all partitions."""
    if token.isascii() and token.isdecimal() and token[0] != "0" and len(token) <= _MAX_DIGITS:
        return int(token)
    return MAX_PARTITIONS
