"""Checks the permission to record subjects that a request only implies, such as those of partitions.

The table in `rpcs.py` covers the subjects in the fields of a request. Which others a stream records depends
on its settings and on the metadata, so the handlers ask here before they change the stream.

Invariant: a call makes a stream record only subjects that its client may record.

Tests: tests/system/server/test_server_rights.py.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import trio

from liftbridge.broker.authz.authorizer import RpcAuthorizer
from liftbridge.broker.authz.decisions import Demand
from liftbridge.core.metadata.model import StreamRecord
from liftbridge.core.metadata.stream_subjects import check_subjects
from liftbridge.core.metadata.validation import dead_letter_namespace
from liftbridge.net.rpc import CallContext
from liftbridge.proto import api_pb2
from liftbridge.protocol.dead_letters import is_exec_dead_letters

# A stream can have 10,000 subjects, and the decision for one can try every rule of the policy.
_SUBJECTS_PER_TURN = 20


@dataclass(frozen=True)
class RecordingPermission:
    """The subjects that the client of one call may record. `authorizer` is None without authorization."""

    authorizer: RpcAuthorizer | None
    context: CallContext

    def is_only_for_letters(self, request: api_pb2.CreateStreamRequest) -> bool:
        """Return whether the client may have a dead-letter stream created, but not with its own settings.

        All readers of a stream share its dead-letter stream, so one of them must not be able to choose a
        short retention for the others, or another subject to read.
        """
        if self.authorizer is None or not is_exec_dead_letters(request.name, request.subject):
            return False
        demand = Demand.of_call(self.context.method, request)
        return not self.authorizer.rules.is_unrestricted(self.authorizer.client_of(self.context), demand)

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
            demand = Demand.of_recording(after.name, subject, is_numbered=subject not in after.subjects)
            self.authorizer.require(self.authorizer.client_of(self.context), demand, self.context.peer)
            if number % _SUBJECTS_PER_TURN == 0:
                await trio.lowlevel.checkpoint()


def _recorded(stream: StreamRecord) -> Iterator[str]:
    for number in range(1 if stream.shares_subjects else len(stream.partitions)):
        yield from stream.partition_subjects(number)
