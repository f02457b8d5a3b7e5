"""Logs why members are removed from their groups, and remembers it for their next heartbeats.

Every server remembers the latest removals, because any server answers for a group that has ended. The
metadata says only whether a member has expired, so the details are on the server that proposed the removal.

Invariant: a removal is logged once, when it is applied: a replacement by the coordinator, and any other by
the server that proposed it.

Tests: tests/virtual/test_virtual_coordinator.py.
"""

from __future__ import annotations

import logging
from collections import OrderedDict

from liftbridge.core.metadata.operations import JoinGroupOperation, LeaveGroupOperation
from liftbridge.core.metadata.validation import shown
from liftbridge.protocol.metadata_errors import MetadataError

REMOVALS_KEPT = 4_096
MAX_CAUSE_LENGTH = 300

_LEFT = "has left"
_REPLACED = "was replaced by another run or call with the same consumerId, as after a reconnect"
_EXPIRED = "was silent for too long and has been removed"

logger = logging.getLogger("liftbridge.groups")


class RemovalHistory:
    """The causes of the latest removals. Each continues the sentence "consumer c of group g ..."."""

    def __init__(self) -> None:
        self._proposed: OrderedDict[LeaveGroupOperation, str] = OrderedDict()
        self._causes: OrderedDict[tuple[str, str], str] = OrderedDict()

    def expect_leave(self, leave: LeaveGroupOperation, client_text: str) -> None:
        """Record why a member wants to leave. The text is empty if it ends normally."""
        self._expect(leave, f"{_LEFT}: {client_text[:MAX_CAUSE_LENGTH]!r}" if client_text else _LEFT)

    def expect_expiry(self, leave: LeaveGroupOperation, silence: float) -> None:
        self._expect(leave, f"was silent for {silence:.1f} s and has been removed")

    def _expect(self, leave: LeaveGroupOperation, cause: str) -> None:
        self._proposed[leave] = cause
        if len(self._proposed) > REMOVALS_KEPT:
            self._proposed.popitem(last=False)

    def on_leave(self, leave: LeaveGroupOperation) -> None:
        if cause := self._proposed.pop(leave, ""):
            _log(leave, cause)
        self._causes[leave.group_id, leave.consumer_id] = cause or (_EXPIRED if leave.expired else _LEFT)
        if len(self._causes) > REMOVALS_KEPT:
            self._causes.popitem(last=False)

    def on_join(self, join: JoinGroupOperation, *, is_coordinator: bool) -> None:
        self._causes.pop((join.group_id, join.consumer_id), None)
        if join.replaced and is_coordinator:
            _log(join, _REPLACED)

    def explained(self, error: MetadataError, group_id: str, consumer_id: str) -> MetadataError:
        """Return the error for a consumer, with the cause if it was removed."""
        if (cause := self._causes.get((group_id, consumer_id))) is None:
            return error
        # Clients of the original Liftbridge recognize an error by the beginning of its text.
        return MetadataError(
            error.reason, f"{error.text} (consumer {shown(consumer_id)} {cause})", error.code
        )


def _log(change: JoinGroupOperation | LeaveGroupOperation, cause: str) -> None:
    ids = (name if name.isprintable() else repr(name) for name in (change.consumer_id, change.group_id))
    level = logging.INFO if cause in (_LEFT, _REPLACED) else logging.WARNING
    logger.log(level, "consumer %s of group %s %s", *ids, cause)
