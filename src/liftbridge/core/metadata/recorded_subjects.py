"""Finds out whether a message on a NATS subject would be stored by a stream.

A stream with the subject `a` and three partitions records `a`, `a.1` and `a.2`. Subjects without wildcards
are found by a dictionary lookup. Subjects with wildcards are matched one by one.
"""

from __future__ import annotations

from collections.abc import Iterable

from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.validation import MAX_PARTITIONS
from liftbridge.protocol.subjects import covers, has_wildcards

_MAX_DIGITS = len(str(MAX_PARTITIONS))


class RecordedSubjectSet:
    """A snapshot of the NATS subjects that a set of streams records."""

    def __init__(self, streams: Iterable[StreamRecord]) -> None:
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
        base, _, last = subject.rpartition(".")
        number = partition_of_token(last)
        if subject in self._partitions or number < self._partitions.get(base, 0):
            return True
        tokens = subject.split(".")
        return any(
            covers(pattern, tokens) or (number < count and covers(pattern, tokens[:-1]))
            for pattern, count in self._patterns
        )


def partition_counts(stream: StreamRecord) -> dict[str, int]:
    """Map each subject of a stream to the number of its variants: itself, `<subject>.1` and so on."""
    count = 1 if stream.shares_subjects else len(stream.partitions)
    return dict.fromkeys(stream.subjects, count) | dict.fromkeys(stream.zero_subjects, 1)


def partition_of_token(token: str) -> int:
    """Parse a subject token as a partition suffix (1 or more). Return MAX_PARTITIONS if it is not one."""
    if token.isascii() and token.isdecimal() and token[0] != "0" and len(token) <= _MAX_DIGITS:
        return int(token)
    return MAX_PARTITIONS
