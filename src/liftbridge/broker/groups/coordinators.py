"""Chooses the coordinator of a group, and replaces one that most members report as unresponsive.

Any server accepts a report, and the controller counts them.

Tests: tests/broker/groups/test_consumer_groups.py.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

import trio

from liftbridge.broker.groups.records import check_epoch, check_member
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.metadata.forwarding import controller_answer
from liftbridge.broker.metadata.raft_node import NotRaftLeaderError
from liftbridge.broker.requests import PeerRequest
from liftbridge.core.metadata.coordinator_reports import CoordinatorFailureTracker
from liftbridge.core.metadata.groups import (
    ConsumerGroupRecord,
    check_ids,
    choose_coordinator,
    no_such_group,
    refused,
)
from liftbridge.core.metadata.operations import ChangeCoordinatorOperation
from liftbridge.core.metadata.validation import shown
from liftbridge.proto import internal_pb2
from liftbridge.proto.internal_pb2 import MetadataAnswer
from liftbridge.protocol.reasons import Reason

REPORT = PeerRequest("group.report", internal_pb2.CoordinatorReport, MetadataAnswer)

logger = logging.getLogger("liftbridge.groups")


class CoordinatorElection:
    """Chooses coordinators. Reports expire after `timeout` seconds."""

    def __init__(self, controller: MetadataController, timeout: float) -> None:
        self._controller = controller
        self._reports = CoordinatorFailureTracker(timeout)
        self._replacing = trio.Lock()  # keeps a burst of reports from holding up other operations

    @property
    def _brokers(self) -> Sequence[str]:
        # If all servers are drained, fall back to this one, because a group needs a coordinator.
        return self._controller.catalog.serving_brokers or [self._controller.broker]

    def choose(self) -> str:
        """Return the coordinator for a new group."""
        state = self._controller.state
        unimpaired = [broker for broker in self._brokers if not state.registry.impairment(broker)]
        return choose_coordinator(unimpaired or self._brokers, state.coordinated)

    def forget_reports(self, group_id: str) -> None:
        self._reports.forget(group_id)

    async def report(self, group_id: str, consumer_id: str, coordinator: str, epoch: int) -> None:
        """Record a member's report that its coordinator is unresponsive. Once most members have reported it,
        the coordinator is replaced.

        Raises MetadataError: INVALID_ARGUMENT, FAILED_PRECONDITION, RESOURCE_EXHAUSTED, INTERNAL.
        """
        check_ids(groupId=group_id, consumerId=consumer_id, coordinator=coordinator)
        if self._controller.is_leader:
            await self._count_report(group_id, consumer_id, coordinator, epoch)
            return
        report = internal_pb2.CoordinatorReport(
            group_id=group_id, consumer_id=consumer_id, coordinator=coordinator, epoch=epoch
        )
        await self._controller.ask_controller(REPORT, report)

    @controller_answer
    async def answer_report(self, report: internal_pb2.CoordinatorReport) -> int:
        """Handle a report that another server has forwarded."""
        if not self._controller.is_leader:
            raise NotRaftLeaderError
        await self._count_report(report.group_id, report.consumer_id, report.coordinator, report.epoch)
        return self._controller.state.applied_index

    async def _count_report(self, group_id: str, consumer_id: str, coordinator: str, epoch: int) -> None:
        def check() -> ConsumerGroupRecord:
            group = self._controller.state.groups.get(group_id)
            if group is None:
                raise refused(Reason.GROUP_NOT_FOUND, no_such_group(group_id).text)
            if group.coordinator != coordinator:
                raise refused(
                    Reason.WRONG_GROUP_EPOCH,
                    f"the coordinator of group {shown(group_id)} is {group.coordinator!r}, "
                    f"not {shown(coordinator)}",
                )
            check_member(group, consumer_id, epoch)
            check_epoch(group, epoch)
            return group

        def make() -> ChangeCoordinatorOperation:
            group = check()
            others = [broker for broker in self._brokers if broker != group.coordinator]
            if not others:
                raise refused(
                    Reason.FAILED_PRECONDITION,
                    f"group {shown(group_id)} keeps its coordinator {group.coordinator!r}: the cluster has "
                    "no other server",
                )
            return ChangeCoordinatorOperation(
                group_id, choose_coordinator(others, self._controller.state.coordinated), group.epoch
            )

        if self._reports.add(check(), consumer_id, trio.current_time()):
            logger.warning(
                "most members of group %s report that coordinator %s is gone", group_id, coordinator
            )
            async with self._replacing:
                await self._controller.change(lambda _: make())
