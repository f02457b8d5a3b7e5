"""Coordinates streams with the setting `nats-acks` whose subjects overlap.

A publisher takes the first answer. If it names the stream that it expects, and that stream answers on the
subject, the others store the message silently, like streams without the setting. If it names none, all of
them answer, so whoever creates the overlap gets a warning.

Members of one load-balance group do not overlap, because NATS gives each message to only one of them.

Tests: tests/system/server/test_server_nats_neighbour.py.
"""

from __future__ import annotations

from liftbridge.broker.config.keys import Config
from liftbridge.broker.config.partition_settings import has_nats_acks
from liftbridge.core.metadata.model import Stream
from liftbridge.core.metadata.recorded_subjects import RecordedSubjects
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.subject_index import SubjectIndex
from liftbridge.core.metadata.validation import shown


class AnsweringStreams:
    """The streams that answer plain NATS messages."""

    def __init__(self, state: ClusterState, config: Config) -> None:
        self._state = state
        self._config = config
        self._subjects: dict[str, RecordedSubjects] = {}  # on which a stream answers, by its name
        self._index = -1

    def is_answered_by(self, group: str, name: bytes, subject: bytes) -> bool:
        """Whether the named stream answers a message that a stream of this load-balance group has got."""
        stream = self._state.streams.get(name.decode(errors="replace"))
        if stream is None or (group and group == stream.group):
            return False
        if self._index != self._state.applied_index:
            self._index, self._subjects = self._state.applied_index, {}
        if stream.name not in self._subjects:
            self._subjects[stream.name] = RecordedSubjects([stream] if self._answers(stream) else [])
        return subject.decode() in self._subjects[stream.name]

    def overlap_warnings(self, stream: Stream) -> list[str]:
        """Return a warning if another stream answers some of the messages that this one does."""
        if not self._answers(stream):
            return []
        index = SubjectIndex()
        index.put_stream(stream)
        for other in self._state.streams.values():
            if other.name == stream.name or (stream.group and other.group == stream.group):
                continue
            if self._answers(other) and _overlaps(other, index):
                return [
                    f"streams {shown(stream.name)} and {shown(other.name)} both have nats-acks, and their "
                    "subjects overlap. A publisher that does not set Nats-Expected-Stream takes the first "
                    "answer, which may come from either; switch one off with `liftbridge stream edit NAME "
                    "--no-nats-acks`"
                ]
        return []

    def _answers(self, stream: Stream) -> bool:
        return stream.mirror is None and has_nats_acks(self._config, stream)


def _overlaps(stream: Stream, index: SubjectIndex) -> bool:
    subjects = (subject for each in stream.partitions for subject in stream.partition_subjects(each.id))
    return any(next(index.recorders(subject), None) for subject in subjects)
