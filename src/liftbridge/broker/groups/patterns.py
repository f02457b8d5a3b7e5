"""Subscribes the members that ask for patterns, such as `orders.*`, to the streams that match.

A member joins with the matching streams that its client may read. From then on the coordinator keeps its
subscriptions up to date, as streams are created and deleted and as rights change. It changes all members in
one operation, so that a new stream is spread over them at once. Assignments, handovers and positions are
those of any other group, and `starts.py` decides where a new stream begins.

Invariants:
- A created or deleted stream is the only one that is matched and authorized again. All streams are after a
  join, a change of the coordinator or of the rights, and a failure.
- Streams are taken away before others are added, so that no limit delays the loss of a right.
- A stream that a member has asked for by name is never taken away.

Tests: tests/virtual/test_virtual_patterns.py.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable
from functools import cache, partial

import trio

from liftbridge.broker.authz import RpcAuthorizer
from liftbridge.broker.groups.member_changes import FULL_BATCH_SIZE
from liftbridge.broker.groups.starts import GroupStartPositionWriter
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.core.metadata.features import check_in_effect
from liftbridge.core.metadata.groups import ConsumerGroupRecord
from liftbridge.core.metadata.operations import (
    ChangeCoordinatorOperation,
    ChangeMembersOperation,
    ChangeSubscriptionsOperation,
    CreateStreamOperation,
    DeleteStreamOperation,
    JoinGroupOperation,
    Operation,
    member_changes,
)
from liftbridge.core.metadata.state import ClusterState, Outcome
from liftbridge.core.metadata.validation import shown
from liftbridge.net.rpc import CallContext, RpcFailedError, rpc_error
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.grants import check_stream_pattern, is_pattern, matching_streams
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.reasons import Reason
from liftbridge.util.wakeup import Wakeup

_RETRY_DELAY = 1.0

logger = logging.getLogger("liftbridge.groups")


class PatternSubscriber:
    """Resolves the patterns of members that join here, and follows those of the groups coordinated here."""

    def __init__(
        self,
        controller: MetadataController,
        authorizer: RpcAuthorizer | None,
        starts: GroupStartPositionWriter,
    ) -> None:
        self._controller = controller
        self._state = controller.state
        self._authorizer = authorizer
        self._starts = starts
        self._changed_streams: set[str] = set()  # to be checked in all groups
        self._changed_groups: set[str] = set()  # to be checked with all streams
        self._changed = Wakeup()
        controller.subscribe(self._on_operation, self._check_all)
        if authorizer is not None:
            authorizer.on_change.append(self._check_all)

    def wildcards(self, entries: Iterable[str]) -> list[str]:
        """Return those entries of a member's list that are not the names of streams."""
        return [entry for entry in entries if is_pattern(entry, self._state.streams)]

    def client_of(self, context: CallContext) -> str:
        return "" if self._authorizer is None else self._authorizer.client_of(context)

    def may_read(self, client: str, group_id: str, stream: str) -> bool:
        return self._authorizer is None or self._authorizer.rules.may_consume(client, group_id, stream)

    async def begin(self, client: str, group_id: str, patterns: Collection[str]) -> list[str]:
        """Return the streams with which a member joins. Raises MetadataError and RpcFailedError."""
        state = self._state
        wildcards = self.wildcards(patterns)
        try:
            for pattern in wildcards:
                check_stream_pattern(pattern)
        except ValueError as error:
            raise invalid(str(error)) from None
        await self._controller.require_current("the streams that match a pattern are not known")
        try:
            check_in_effect(FeatureLevel.GROUP_PATTERNS, state.feature_level, state.brokers.values())
        except MetadataError as error:
            text = f"a group cannot read the pattern {shown(wildcards[0])} yet: {error.text}"
            raise MetadataError(error.reason, text) from None
        try:
            await self._starts.begin_patterns(group_id, wildcards, state.applied_index)
        except RpcFailedError as error:
            raise rpc_error(Reason.UNAVAILABLE, f"{error.status.status_message}; call again") from error
        streams = self._wanted(group_id, state.streams, client, patterns)
        if denied := [name for name in matching_streams(wildcards, state.streams) if name not in streams]:
            text = "client %s may not read %d of the streams that match its patterns in group %s, such as %s"
            logger.info(text, shown(client), len(denied), shown(group_id), shown(denied[0]))
        return list(streams)

    def _wanted(
        self, group_id: str, names: Iterable[str], client: str, patterns: Collection[str]
    ) -> set[str]:
        """Return the streams that a member has named, and those of `names` that it gets through a pattern."""
        streams = self._state.streams
        wildcards = self.wildcards(patterns)
        return set(patterns).difference(wildcards) | {
            name
            for name in matching_streams(wildcards, names)
            if name in streams and self.may_read(client, group_id, name)
        }

    # The coordinator.

    def _on_operation(self, index: int, operation: Operation, outcome: Outcome) -> None:
        if isinstance(operation, CreateStreamOperation | DeleteStreamOperation):
            self._changed_streams.add(operation.name)
        elif isinstance(outcome, ConsumerGroupRecord) and outcome.has_patterns:
            for change in member_changes(operation) or (operation,):
                if isinstance(change, JoinGroupOperation | ChangeCoordinatorOperation):
                    self._changed_groups.add(outcome.group_id)
                elif isinstance(change, ChangeSubscriptionsOperation):
                    # It may be outdated, if an earlier coordinator has proposed it.
                    self._changed_streams.update(change.added, change.removed)
        else:
            return
        self._changed.set()

    def _check_all(self) -> None:
        self._changed_groups.update(self._state.groups)
        self._changed.set()

    async def run(self) -> None:
        """Update the subscriptions until cancelled."""
        self._check_all()
        problems: dict[str, str] = {}
        while True:
            await self._changed.wait()
            streams, self._changed_streams = self._changed_streams, set()
            groups, self._changed_groups = self._changed_groups, set()
            reported, problems = problems, {}
            known = self._state.groups
            concerned = known if streams else sorted(name for name in groups if name in known)
            for group_id in [name for name in concerned if self._follows(known[name])]:
                try:
                    await self._update(group_id, None if group_id in groups else streams)
                except MetadataError as error:  # noqa: PERF203
                    problems[group_id] = error.text
                    if error.code is Reason.RESOURCE_EXHAUSTED and error.text != reported.get(group_id):
                        text = "group %s does not read all streams that match its patterns yet: %s"
                        logger.warning(text, shown(group_id), error.text)
            if problems:
                await trio.sleep(_RETRY_DELAY)
                self._changed_groups.update(problems)
                self._changed.set()

    def _follows(self, group: ConsumerGroupRecord) -> bool:
        return group.coordinator == self._controller.broker and group.has_patterns

    async def _update(self, group_id: str, names: set[str] | None) -> None:
        await trio.lowlevel.checkpoint()  # there may be thousands of groups, each with thousands of streams
        decide = partial(self._next_change, group_id, names)
        while decide(self._state) is not None:  # which spares most groups a request to the controller
            await self._controller.change(decide)

    def _next_change(self, group_id: str, names: set[str] | None, state: ClusterState) -> Operation | None:
        """Return an operation that corrects subscriptions to some streams, or to any if `names` is None."""
        group = state.groups.get(group_id)
        if group is None or not self._follows(group):
            return None
        members = [member for member in group.members.values() if member.patterns]
        wanted_by = cache(partial(self._wanted, group_id, state.streams if names is None else names))
        missing, surplus = [], []
        for member in members:
            wanted = wanted_by(member.client, member.patterns)
            missing.append(wanted.difference(member.share))
            surplus.append((member.share.keys() if names is None else member.share.keys() & names) - wanted)
        removes = any(surplus)
        differences = surplus if removes else missing
        # A large change is divided by streams, so that all members get a stream in the same operation.
        batch = set(sorted(set().union(*differences))[: FULL_BATCH_SIZE // len(members)])
        changes = tuple(
            ChangeSubscriptionsOperation(
                group_id, member.consumer_id, member.joined, () if removes else part, part if removes else ()
            )
            for member, difference in zip(members, differences, strict=True)
            if (part := tuple(sorted(difference & batch)))
        )
        return ChangeMembersOperation(group_id, changes) if changes else None
