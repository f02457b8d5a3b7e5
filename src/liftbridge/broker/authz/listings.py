"""Limits the calls that name no stream to the streams that the grants of a client cover.

Lists are shortened, so that a team can list its own groups and use the console without seeing those of other
teams. A change of a whole group is denied if the group also reads other streams. The actions of a policy file
for these calls cover everything, so they are not limited.

Tests: tests/system/server/test_server_roles.py.
"""

from __future__ import annotations

import copy
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, TypeVar

from google.protobuf.message import Message

from liftbridge.broker.authz.authorizer import RpcAuthorizer
from liftbridge.broker.authz.decisions import AccessRules, Demand
from liftbridge.broker.authz.roles import NeededRight, to_see_group, to_see_queue, to_see_stream, to_use_group
from liftbridge.net.rpc import CallContext
from liftbridge.proto import cluster_pb2

Response = TypeVar("Response", bound=Message)

# The right that is needed to see an entry, by the name of the response's field that lists such entries.
_TO_SEE: dict[str, Callable[[Any], NeededRight]] = {
    "streams": lambda entry: to_see_stream(entry.stream if hasattr(entry, "stream") else entry.name),
    "problems": lambda entry: to_see_stream(entry.stream),
    "groups": lambda entry: to_see_group(None, entry.group),
    "queues": lambda entry: to_see_queue(entry.stream, entry.group),
}


def visible_part(
    authorizer: RpcAuthorizer | None, context: CallContext, request: Message, response: Response
) -> Response:
    """Remove from the response of an admitted call what its client may not see, and return the response."""
    if authorizer is None:
        return response
    rules = authorizer.rules
    client = authorizer.client_of(context)
    if client and rules.is_unrestricted(client, Demand.of_call(context.method, request)):
        return response
    for field, entries in response.ListFields():
        if to_see := _TO_SEE.get(field.name):
            _keep(entries, [rules.has_right(client, to_see(entry)) for entry in entries])
    if isinstance(response, cluster_pb2.DescribeGroupsResponse):
        _keep(response.groups, [_reduce_group(rules, client, group) for group in response.groups])
    return response


def _reduce_group(rules: AccessRules, client: str, group: cluster_pb2.GroupDescription) -> bool:
    """Remove the positions and members in streams that are not covered, and return whether any remain."""

    def sees(stream: str) -> bool:
        return rules.has_right(client, to_see_group(stream, group.group))

    _keep(group.positions, [sees(position.stream) for position in group.positions])
    for member in group.members:
        _keep(member.streams, [sees(each.stream) for each in member.streams])
    _keep(group.members, [bool(member.streams) for member in group.members])
    return bool(group.positions or group.members)


def _keep(entries: Any, is_kept: list[bool]) -> None:
    if not all(is_kept):
        kept = [copy.deepcopy(entry) for entry, keep in zip(entries, is_kept, strict=True) if keep]
        del entries[:]
        entries.extend(kept)


async def check_whole_group(
    authorizer: RpcAuthorizer | None,
    context: CallContext,
    request: Any,
    streams_of: Callable[[str], Awaitable[Iterable[str]]],
) -> None:
    """Raise RpcFailedError unless the client of an admitted call may change its group in all its streams."""
    if authorizer is None:
        return
    client = authorizer.client_of(context)
    demand = Demand.of_call(context.method, request)
    if demand.rights[0].stream is None and not authorizer.rules.is_unrestricted(client, demand):
        rights = [to_use_group(stream, request.group) for stream in await streams_of(request.group)]
        other_way = "name one stream to change the group only there"
        authorizer.require(client, demand._replace(rights=rights), context.peer, other_way)
