"""Validates the ack inboxes that clients choose.

The server publishes each ack to the inbox, a NATS subject, with its own permissions, and the ack contains
text from the client. An inbox therefore must not be one of the servers' own subjects. With authorization, it
must not be the subject of a stream either, because the client could then write to a stream without
permission. Without authorization, every client may publish everywhere, and recording acks in a stream is
legitimate.

Tests: tests/system/server/test_server_rights.py.
"""

from __future__ import annotations

from liftbridge.broker.authz import RpcAuthorizer
from liftbridge.core.metadata.recorded_subjects import RecordedSubjectSet
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.validation import belongs_to_servers, check_ack_inbox, shown
from liftbridge.native._wire import RouteTable
from liftbridge.net.rpc import CallContext, rpc_error
from liftbridge.protocol.reasons import Reason


class AckInboxValidator:
    """A validator for ack inboxes. It caches the subjects of all streams until `routes.version` changes."""

    def __init__(
        self, namespace: str, state: ClusterState, routes: RouteTable, authorizer: RpcAuthorizer | None
    ) -> None:
        self._namespace = namespace
        self._state = state
        self._routes = routes
        self._authorizer = authorizer
        self._recorded = RecordedSubjectSet(())
        self._version = -1

    def check(self, inbox: str, context: CallContext) -> None:
        """Raise MetadataError for a malformed inbox, and PERMISSION_DENIED for a forbidden one."""
        check_ack_inbox(inbox.encode())
        if belongs_to_servers(inbox, self._namespace):
            text = f"ackInbox {shown(inbox)} belongs to the servers of this cluster"
        elif self._authorizer is not None and self._is_recorded(inbox):
            text = f"ackInbox {shown(inbox)} is the subject of a stream, which would store the ack"
        else:
            return
        if self._authorizer is not None:
            self._authorizer.audit_denied_inbox(context, inbox)
        raise rpc_error(Reason.PERMISSION_DENIED, f"{text}; name another subject, or none")

    def _is_recorded(self, inbox: str) -> bool:
        if self._version != self._routes.version:
            self._version = self._routes.version
            self._recorded = RecordedSubjectSet(self._state.streams.values())
        return inbox in self._recorded
