"""Coordinates streams whose subjects overlap, if they have `nats-acks` or lack `nats-copies`.

A publisher accepts the first ack that it receives. If a message names a stream in
`Nats-Expected-Stream`, and that stream sends acks for the subject, the other streams store the message
without an ack. Without that header, every stream sends an ack. The command that creates such an overlap
therefore returns a warning.

Members of one load-balance group do not overlap, because NATS gives each message to only one of them.

Tests: tests/system/server/test_server_nats_neighbour.py.
"""

from __future__ import annotations

import shlex

from liftbridge.broker.config.keys import ServerConfig
from liftbridge.broker.config.partition_settings import has_nats_acks
from liftbridge.broker.partitions.nats.direct_paths import DirectPublishRegistry
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.recorded_subjects import RecordedSubjectSet
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.subject_index import SubjectIndex
from liftbridge.core.metadata.validation import RESERVED_NAMES, shown


class NatsAckSubjectLookup:
    """An index of the streams that ack plain NATS messages (the setting `nats-acks`)."""

    def __init__(self, state: ClusterState, config: ServerConfig, paths: DirectPublishRegistry) -> None:
        self._state = state
        self._config = config
        self._paths = paths
        self._subjects: dict[str, RecordedSubjectSet] = {}  # acked subjects, by stream name
        self._index = -1

    def is_answered_by(self, group: str, name: bytes, subject: bytes) -> bool:
        """Return whether stream `name` also receives and acks a message on `subject`. `group` is the
        load-balance group of the calling stream; streams in the same group never get the same message."""
        stream = self._state.streams.get(name.decode(errors="replace"))
        if stream is None or (group and group == stream.group):
            return False
        if self._index != self._state.applied_index:
            self._index = self._state.applied_index
            self._subjects = {}
        if stream.name not in self._subjects:
            self._subjects[stream.name] = RecordedSubjectSet([stream] if self._answers(stream) else [])
        return subject.decode(errors="replace") in self._subjects[stream.name]

    def shared_acks(self, stream: StreamRecord, partition_id: int) -> tuple[bool, bool]:
        """Return whether another stream also acks the messages on a partition's subjects.

        The first result is for messages with an envelope, and the second for plain messages.
        """
        if stream.group:
            return False, False  # its followers cannot listen, and its whole group counts as one stream
        has_rival = False
        for name in self._paths.others_on(stream.name, stream.partition_subjects(partition_id)):
            other = self._state.streams.get(name)
            if other is None or other.mirror is not None or name in RESERVED_NAMES:
                continue
            has_rival = True
            if not self._answers(stream) or self._answers(other):
                return True, self._answers(stream)
        return has_rival, False

    def overlap_warnings(self, stream: StreamRecord) -> list[str]:
        """Return one warning for each kind of conflict with streams that share subjects with `stream`."""
        index = SubjectIndex()
        index.put_stream(stream)
        neighbours = self._neighbours(stream)
        warnings = []
        for describe in (self._ack_conflict, _copy_conflict):
            for other in neighbours:
                if (warning := describe(stream, other)) and _overlaps(other, index):
                    warnings.append(warning)
                    break
        return warnings

    def _neighbours(self, stream: StreamRecord) -> list[StreamRecord]:
        names = sorted(self._paths.neighbours(stream.name))
        return [self._state.streams[name] for name in names if name in self._state.streams]

    def _ack_conflict(self, stream: StreamRecord, other: StreamRecord) -> str | None:
        """Return a warning if both streams would ack a message on a subject that they share."""
        if not (self._answers(stream) and self._answers(other)) or (
            stream.group and other.group == stream.group
        ):
            return None
        return (
            f"streams {shown(stream.name)} and {shown(other.name)} both have nats-acks, and their subjects "
            "overlap. A publisher that does not set Nats-Expected-Stream takes the first answer, which may "
            "come from either; switch one off with `liftbridge stream edit NAME --no-nats-acks`"
        )

    def _answers(self, stream: StreamRecord) -> bool:
        return stream.mirror is None and has_nats_acks(self._config, stream)


def _copy_conflict(stream: StreamRecord, other: StreamRecord) -> str | None:
    """Return a warning if one stream would miss the other's gRPC messages, which get no NATS copies."""
    source, recorder = (stream, other) if stream.settings.nats_copies is False else (other, stream)
    if source.settings.nats_copies is not False or stream.mirror is not None or other.mirror is not None:
        return None
    return (
        f"stream {shown(recorder.name)} records subjects of {shown(source.name)}, but does not get what gRPC "
        f"clients publish to that stream; `liftbridge stream edit {shlex.quote(source.name)} --nats-copies` "
        "changes that"
    )


def _overlaps(stream: StreamRecord, index: SubjectIndex) -> bool:
    subjects = (subject for each in stream.partitions for subject in stream.partition_subjects(each.id))
    return any(next(index.recorders(subject), None) for subject in subjects)
