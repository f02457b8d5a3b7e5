"""Tracks which NATS subjects are recorded by writable streams.

Several streams may record a subject, and a publisher takes the first ack. A read-only partition
refuses messages faster than others store them. So its leader sends no negative acks on a subject
that a writable stream records, too: publishers would treat the negative ack as the result, and
resend a message that was stored.

Publishing to a read-only stream by name is not affected, because the server rejects that before
it reaches NATS.

Tests: tests/system/server/test_server_readonly.py.
"""

from __future__ import annotations

from liftbridge.core.metadata.recorded_subjects import RecordedSubjectSet
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.validation import RESERVED_NAMES


class WritableSubjects:
    """The subjects of all streams without read-only partitions."""

    def __init__(self, state: ClusterState) -> None:
        self._state = state
        self._recorded = RecordedSubjectSet(())
        self._index = -1

    def __contains__(self, subject: str) -> bool:
        """Whether a writable stream records all messages on a subject, which may have wildcards."""
        if self._index != self._state.applied_index:
            self._index = self._state.applied_index
            self._recorded = RecordedSubjectSet(
                stream
                for stream in self._state.streams.values()
                if stream.name not in RESERVED_NAMES and not any(each.readonly for each in stream.partitions)
            )
        return subject in self._recorded
