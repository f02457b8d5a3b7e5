"""Plans and makes the changes that a file declares, with the calls of the commands that make them singly.

Invariants:
- Planning changes nothing. `admin/streams/removal.py` says which edits remove messages.
- No stream is deleted, and a grant only on request.
- Grants change last, and only after all streams have. The caller therefore keeps its own permissions until
  nothing is left for another run to do.

Tests: tests/cli/declared/test_cli_apply.py.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from liftbridge import client as lc
from liftbridge.admin.declared.cluster_file import ClusterFile, DeclaredStream
from liftbridge.admin.declared.comparison import StreamChange, compare_streams
from liftbridge.admin.errors import CommandError, ExitStatus
from liftbridge.admin.formatting import listed
from liftbridge.admin.streams.removal import PlanOutdatedError, Removal, check_edit, plan_edit
from liftbridge.protocol.grants import ADMIN, EVERYTHING, Grant
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX, RESERVED_NAMES
from liftbridge.util.concurrency import visit_all

# The controller commits one change at a time, so more calls would only wait there, and might time out.
STREAMS_AT_ONCE = 16


@dataclass
class ApplyPlan:
    """All that `apply` would do.

    Attributes:
        removals: what the edit of each existing stream would remove, by its name.
        unmentioned: the names of what the cluster has and keeps, although the file does not mention it.
        lockout: how the removal of grants could lock somebody out by mistake, or empty.
    """

    streams: list[StreamChange]
    removals: dict[str, Removal]
    unmentioned: list[str]
    add_grants: list[Grant] = field(default_factory=list)
    remove_grants: list[Grant] = field(default_factory=list)
    unmentioned_grants: list[Grant] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    lockout: str = ""

    @property
    def count(self) -> int:
        """The number of streams and grants that change."""
        return len(self.streams) + len(self.add_grants) + len(self.remove_grants)

    @property
    def removes_messages(self) -> bool:
        return any(each.needs_consent for each in self.removals.values())

    @property
    def hazard(self) -> str:
        """Why the plan needs the user's consent, or empty if it does not."""
        return " and ".join(filter(None, ["messages would be deleted" * self.removes_messages, self.lockout]))


async def plan_apply(client: lc.Client, file: ClusterFile, *, prune_grants: bool, dry_run: bool) -> ApplyPlan:
    """Compare the cluster with a file. Raises MistakesError, and the errors of the client."""
    cluster = await client.cluster.definitions()
    found = compare_streams(file, cluster)
    if not cluster.can_edit_queues and any(change.queues for change in found.changes):
        raise CommandError(
            "nothing was changed, because the settings of queues need a finished upgrade; upgrade all "
            "servers and run `liftbridge cluster upgrade finish`, or leave out `queues`"
        )

    async def plan_removal(change: StreamChange) -> Removal:
        name = change.declared.name
        try:
            return await plan_edit(client, name, _planned_settings(change), change.reset)
        except lc.PermissionDeniedError:
            if not dry_run:
                raise
            text = "This edit may remove messages for good, and only a login that may make it can count them."
            return Removal(name, 0, 0, remarks=[text], is_uncertain=True)

    edits = [each for each in found.changes if each.present is not None]
    removals = await visit_all(plan_removal, edits, STREAMS_AT_ONCE)
    plan = ApplyPlan(found.changes, {each.stream: each for each in removals}, found.unmentioned)
    plan.warnings += [
        f"stream {name} is created with its first dead letter; a run after that gives it the file's settings"
        for name in found.postponed
    ]
    if file.grants is not None:  # a caller who manages only streams may not be allowed to see grants
        await _compare_grants(client, plan, file.grants, prune=prune_grants)
        await _try_grants(client, plan, dry_run=dry_run)
        known = {*file.streams, *cluster.streams, *RESERVED_NAMES}
        plan.warnings += [
            f"grant {grant} names a stream that is neither in the file nor in the cluster"
            for grant in plan.add_grants
            if grant.stream and not grant.stream.endswith((EVERYTHING, DEAD_LETTER_SUFFIX))
            if grant.stream not in known
        ]
    return plan


async def _compare_grants(client: lc.Client, plan: ApplyPlan, declared: list[Grant], *, prune: bool) -> None:
    access = await fetch_access(client)
    stored = set(access.grants)
    others = sorted(stored.difference(declared))
    plan.add_grants = [each for each in declared if each not in stored]
    plan.remove_grants, plan.unmentioned_grants = (others, []) if prune else ([], others)
    plan.warnings += access.warnings
    if plan.remove_grants and not declared:
        plan.lockout = "all grants would be removed"
    elif any(each.role == ADMIN for each in plan.remove_grants):
        plan.lockout = "an administrator would lose that role"


async def fetch_access(client: lc.Client) -> lc.ClusterAccess:
    """Return the grants for `apply` or `export`, which can both do without them. Raises CommandError."""
    try:
        return await client.cluster.access()
    except lc.PermissionDeniedError as error:
        text = f"{error.message}; to leave out the grants, add --without-grants"
        raise CommandError(text, ExitStatus.DENIED) from error


async def _try_grants(client: lc.Client, plan: ApplyPlan, *, dry_run: bool) -> None:
    """Raise the error with which the cluster would refuse the changes of grants."""
    try:
        await client.cluster.change_grants(add=plan.add_grants, remove=plan.remove_grants, dry_run=True)
    except lc.PermissionDeniedError:
        if not dry_run:  # a dry run needs no permission to make its changes
            raise
    except lc.RpcError as error:
        admins = [each.client for each in plan.remove_grants if each.role == ADMIN]
        if not admins or error.code is not lc.StatusCode.FAILED_PRECONDITION:
            raise
        raise CommandError(
            f"nothing was changed, because --prune-grants would take the role admin from {listed(admins)}, "
            "and leave the cluster without an administrator; add the line "
            f"`{admins[0]}: [{{role: admin}}]` to `grants`"
        ) from error


def _planned_settings(change: StreamChange) -> Mapping[str, Any]:
    """Return the settings to plan an edit with. The minimum ISR may be valid only with the new replicas."""
    return {name: value for name, value in change.settings.items() if name != "min_isr"}


async def change_streams(
    client: lc.Client,
    plan: ApplyPlan,
    report: Callable[[StreamChange, Exception | None], None],
    *,
    may_remove: bool,
) -> None:
    """Create and edit the streams of a plan, and report each with the error that has refused it, if any.

    A refusal does not hold up the other streams, but an unavailable cluster ends the work with its error.
    """

    async def carry_out(change: StreamChange) -> None:
        name = change.declared.name
        try:
            if change.present is None:
                await _create(client, change.declared)
            else:
                if not may_remove:  # messages may have arrived since the plan
                    await check_edit(client, plan.removals[name], _planned_settings(change), change.reset)
                await _edit(client, change, change.present)
            for queue in change.queues:
                await client.cluster.edit_queue(name, queue.group, **queue.settings, reset=queue.reset)
        except (lc.UnavailableError, lc.DeadlineExceededError):
            raise
        except (lc.RpcError, PlanOutdatedError) as error:
            report(change, error)
        else:
            report(change, None)

    await visit_all(carry_out, plan.streams, STREAMS_AT_ONCE)


async def _create(client: lc.Client, stream: DeclaredStream) -> None:
    if not stream.source:
        await client.create_stream(
            stream.name,
            stream.subjects or stream.name,
            partitions=stream.partitions or 1,
            replication_factor=stream.replication_factor,
            group=stream.group,
            exist_ok=True,  # a call whose response was lost may have created it
            **stream.settings,
        )
        return
    await client.cluster.create_mirror(
        stream.name,
        stream.source,
        source_stream=stream.source_stream,
        subject=stream.subjects[0] if stream.subjects else "",
        replication_factor=stream.replication_factor,
        warn=logging.getLogger("liftbridge.client").warning,
        **stream.settings,
    )
    if stream.subjects[1:]:
        await client.cluster.edit_stream(stream.name, add_subjects=stream.subjects[1:])


async def _edit(client: lc.Client, change: StreamChange, present: lc.StreamDefinition) -> None:
    """Edit a stream in an order in which it never has fewer replicas than its minimum ISR."""
    cluster = client.cluster
    if change.replicas > present.replication_factor:
        await cluster.set_replication_factor(present.name, change.replicas)
    if change.settings or change.reset or change.add_subjects or change.remove_subjects:
        await cluster.edit_stream(
            present.name,
            **change.settings,
            reset=change.reset,
            add_subjects=change.add_subjects,
            remove_subjects=change.remove_subjects,
        )
    if 0 < change.replicas < present.replication_factor:
        await cluster.set_replication_factor(present.name, change.replicas)
    if change.partitions:
        await cluster.add_partitions(present.name, change.partitions)
