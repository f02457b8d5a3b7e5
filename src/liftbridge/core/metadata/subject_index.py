"""Finds the partitions that record a NATS subject, using an index that is updated as streams change.

A stream with the subject `a` and three partitions records `a`, `a.1` and `a.2`. The subjects of streams form
a tree of tokens, so a search does not depend on the number of streams that record other subjects.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.recorded_subjects import partition_counts, partition_of_token


class _SubjectTrieNode:
    """A node of the subject trie. `streams` maps each stream with this subject to its partition count."""

    __slots__ = ("children", "streams")

    def __init__(self) -> None:
        self.children: dict[str, _SubjectTrieNode] = {}
        self.streams: dict[str, int] = {}

    def matching(self, token: str) -> list[_SubjectTrieNode]:
        """Return the child nodes that match `token`, honouring the wildcard `*`. The caller handles `>`."""
        if token == "*":  # noqa: S105
            return [child for name, child in self.children.items() if name != ">"]
        return [self.children[name] for name in (token, "*") if name in self.children]


class SubjectIndex:
    """A trie of the subjects that streams record."""

    def __init__(self) -> None:
        self._root = _SubjectTrieNode()
        self._subjects: dict[str, Sequence[str]] = {}
        self._shared: dict[str, int] = {}  # the partition counts of the streams with `shares_subjects`

    def put(self, stream: str, subjects: Sequence[str], partitions: int) -> None:
        """Add or replace a stream, whose subjects must be distinct."""
        self._put(stream, dict.fromkeys(subjects, partitions))

    def put_stream(self, stream: StreamRecord) -> None:
        """Add or replace a stream, indexing every subject that its partitions record."""
        self._put(stream.name, partition_counts(stream))
        if stream.shares_subjects:
            self._shared[stream.name] = len(stream.partitions)

    def _put(self, stream: str, counts: Mapping[str, int]) -> None:
        self.remove(stream)
        for subject, partitions in counts.items():
            node = self._root
            for token in subject.split("."):
                node = node.children.setdefault(token, _SubjectTrieNode())
            node.streams[stream] = partitions
        self._subjects[stream] = tuple(counts)

    def remove(self, stream: str) -> None:
        """Remove a stream from the index. An unknown stream is ignored."""
        self._shared.pop(stream, None)
        for subject in self._subjects.pop(stream, ()):
            self._remove(stream, subject.split("."))

    def _remove(self, stream: str, tokens: list[str]) -> None:
        nodes = [self._root]
        for token in tokens:
            nodes.append(nodes[-1].children[token])
        del nodes[-1].streams[stream]
        while tokens and not (nodes[-1].streams or nodes[-1].children):
            nodes.pop()
            del nodes[-1].children[tokens.pop()]

    def recorders(self, subject: str) -> Iterator[tuple[str, int]]:
        """Yield the stream and id of each partition that records some of the messages on `subject`.

        The subject may have wildcards. A partition is yielded once for each of its subjects that overlaps.
        """
        for stream, first in self._first_recorders(subject.split(".")):
            yield from ((stream, first + each) for each in range(self._shared.get(stream, 1)))

    def streams(self, subject: str) -> Iterator[str]:
        """Yield the streams of `recorders`, some of them repeatedly."""
        return (stream for stream, _ in self._first_recorders(subject.split(".")))

    def _first_recorders(self, tokens: list[str]) -> Iterator[tuple[str, int]]:
        nodes = [self._root]
        for place, token in enumerate(tokens, 1):
            for node in nodes:
                if place == len(tokens):
                    yield from _later_partitions(node, token)
                if token == ">":  # noqa: S105
                    yield from _all_below(node)
                elif ">" in node.children:
                    yield from ((stream, 0) for stream in node.children[">"].streams)
            if token == ">":  # noqa: S105
                return
            nodes = [child for node in nodes for child in node.matching(token)]
        yield from ((stream, 0) for node in nodes for stream in node.streams)


def _later_partitions(node: _SubjectTrieNode, last: str) -> Iterator[tuple[str, int]]:
    """Yield (stream, N) for each partition N > 0 at this trie node whose suffix matches the token `last`."""
    number = partition_of_token(last)
    for stream, count in node.streams.items():
        if last in ("*", ">"):
            yield from ((stream, each) for each in range(1, count))
        elif number < count:
            yield stream, number


def _all_below(node: _SubjectTrieNode) -> Iterator[tuple[str, int]]:
    """Yield all partitions of the streams whose subjects are descendants of a trie node."""
    below = list(node.children.values())
    while below:
        node = below.pop()
        below += node.children.values()
        for stream, count in node.streams.items():
            yield from ((stream, each) for each in range(count))
