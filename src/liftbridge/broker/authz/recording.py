"""Checks `RecordSubject` for the subjects that a request does not spell out, such as those of partitions.

The table in `rpcs.py` covers the subjects in the fields of a request. Which others a stream records depends
on its settings and on the metadata, so the handlers ask here before they change the stream.

Invariant: a call makes a stream record only subjects for which its client has `RecordSubject`.

Tests: tests/system/server/test_server_rights.py.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import trio

from liftbridge.broker.authz.authorizer import RpcAuthorizer
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.stream_subjects import check_subjects
from liftbridge.core.metadata.validation import dead_letter_namespace
from liftbridge.net.rpc import CallContext

# A stream can have 10,000 subjects, and the decision for one can try every rule of the policy.
_SUBJECTS_PER_TURN = 20


@dataclass(frozen=True)
class RecordingPermission:
    """The subjects that the client of one call may record. `authorizer` is None without authorization."""

    authorizer: RpcAuthorizer | None
    context: CallContext

    async def check(self, before: StreamRecord | None, after: StreamRecord) -> None:
        """Raise RpcFailedError unless the client may record the subjects that `after` adds to `before`.

        Raises MetadataError if `after` has more subjects than a stream can have.
        """
        if self.authorizer is None:
            return
        check_subjects(after.subjects, len(after.partitions), after.settings)
        known = set() if before is None else set(_recorded(before))
        if dead_letter_namespace(after.name, after.subject) is not None:
            known.add(after.subject)  # only servers publish to it
        added = [subject for subject in dict.fromkeys(_recorded(after)) if subject not in known]
        for number, subject in enumerate(added, 1):
            self.authorizer.check_recording(self.context, subject, is_numbered=subject not in after.subjects)
            if number % _SUBJECTS_PER_TURN == 0:
                await trio.lowlevel.checkpoint()


def _recorded(stream: StreamRecord) -> Iterator[str]:
    for number in range(1 if stream.shares_subjects else len(stream.partitions)):
        yield from stream.partition_subjects(number)
