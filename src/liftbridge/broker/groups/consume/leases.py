"""Renews the leases of this server's settled members, with one request to each coordinator.

A settled member has its whole share and nothing to release, so its heartbeats would only repeat themselves.
Its task sleeps in `LeaseRenewer.renew_while_settled` instead. It sends a heartbeat of its own again as soon
as this server's metadata shows a change of its record or its coordinator, a renewal is refused, or its lease
has ended. A renewal without an answer is repeated, because separate heartbeats would only add to an overload.

Invariants:
- A renewal has the checks of a heartbeat, and its lease counts from the sending of the request.
- The coordinator renews only an assignment that it would send again, so no lease relies on local metadata.
- A lease that has ended is not renewed.

Tests: tests/virtual/test_virtual_idle_members.py.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field

import trio

from liftbridge.broker.groups.heartbeats import RENEW
from liftbridge.broker.groups.records import changed_groups
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.periodic import next_check
from liftbridge.broker.requests import NoResponse, RequestRouter
from liftbridge.core.metadata.groups import GroupMemberRecord
from liftbridge.core.metadata.operations import Operation
from liftbridge.core.metadata.state import Outcome
from liftbridge.proto.positions_pb2 import LeaseRequest
from liftbridge.protocol.group_member import HEARTBEAT_FRACTION, LEASE_FRACTION, Member
from liftbridge.util.wakeup import Wakeup

_RENEW_RETRY_DELAY = 0.25


@dataclass(eq=False, slots=True)
class _SettledMember:
    """A member, with its record and its coordinator at the time when it settled."""

    member: Member
    record: GroupMemberRecord
    coordinator: str
    unsettled: trio.Event = field(default_factory=trio.Event)


class LeaseRenewer:
    """The settled members of one server. `consumer_timeout` is in seconds."""

    def __init__(
        self, controller: MetadataController, requests: RequestRouter, consumer_timeout: float
    ) -> None:
        self._state = controller.state
        self._requests = requests
        self._interval = consumer_timeout * LEASE_FRACTION * HEARTBEAT_FRACTION
        self._by_group: dict[str, dict[_SettledMember, None]] = {}
        self._added = Wakeup()
        controller.subscribe(self._on_operation, self._on_snapshot)

    async def renew_while_settled(self, member: Member) -> None:
        """Renew a member's lease for as long as it is settled."""
        group = self._state.groups.get(member.group)
        if group is None or not member.is_settled(trio.current_time()):
            return
        record = group.members.get(member.consumer)
        if record is None or group.coordinator not in self._state.brokers:
            return
        granted = frozenset(group.granted(record))
        if record.instance != member.instance or record.revoked or granted != member.assignment.granted:
            return  # the group has changed since the answer, or this server's metadata is behind
        settled = _SettledMember(member, record, group.coordinator)
        members = self._by_group.setdefault(member.group, {})
        members[settled] = None
        self._added.set()
        try:
            await settled.unsettled.wait()
        finally:
            del members[settled]
            if not members:
                del self._by_group[member.group]

    async def run(self) -> None:
        """Send renewals until cancelled."""
        async with trio.open_nursery() as renewals:
            while True:
                while not self._by_group:
                    await self._added.wait()
                await trio.sleep_until(next_check(self._interval))
                by_coordinator: defaultdict[str, list[_SettledMember]] = defaultdict(list)
                for members in self._by_group.values():
                    for settled in members:
                        by_coordinator[settled.coordinator].append(settled)
                for coordinator, coordinated in by_coordinator.items():
                    renewals.start_soon(self._renew, coordinator, coordinated)

    async def _renew(self, coordinator: str, members: list[_SettledMember]) -> None:
        request = LeaseRequest()
        for settled in members:
            member = settled.member
            request.members.add(
                group_id=member.group,
                consumer_id=member.consumer,
                instance=member.instance,
                epoch=member.assignment.epoch,
            )
        renewed: set[int] | None = None
        with trio.move_on_after(self._interval):  # then the next round takes over
            while renewed is None:
                sent = trio.current_time()
                response = await self._requests.ask(coordinator, RENEW, request)
                if isinstance(response, NoResponse) and response.declined:
                    renewed = set()
                elif isinstance(response, NoResponse) or response.is_in_doubt:
                    await trio.sleep(_RENEW_RETRY_DELAY)
                else:
                    renewed = set(response.renewed)
        now = trio.current_time()
        for index, settled in enumerate(members):
            member = settled.member
            if not member.has_lease(now) or (renewed is not None and index not in renewed):
                settled.unsettled.set()
            elif renewed and settled in self._by_group.get(member.group, ()):
                member.on_renewed(sent)

    def _on_operation(self, index: int, operation: Operation, outcome: Outcome) -> None:
        for group_id in changed_groups(self._state, operation, outcome):
            self._wake_changed(group_id)

    def _on_snapshot(self) -> None:
        for group_id in self._by_group:
            self._wake_changed(group_id)

    def _wake_changed(self, group_id: str) -> None:
        group = self._state.groups.get(group_id)
        for settled in self._by_group.get(group_id, ()):
            record = None if group is None else group.members.get(settled.record.consumer_id)
            is_changed = record is not settled.record and record != settled.record
            if group is None or is_changed or group.coordinator != settled.coordinator:
                settled.unsettled.set()
