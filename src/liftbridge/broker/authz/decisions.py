"""Decides whether a client may make a request, from its grants and from the policy file, and says why.

Invariants:
- A request is allowed if the policy file allows all of it, or if the grants cover all of it and no rule of
  the file denies a part. Grants therefore take nothing away from what a file allows.
- A client without a name may do nothing.
- No client may publish to the servers' internal streams and subjects, whatever the rules say.

Tests: tests/broker/authz/test_authz_grants.py, tests/broker/authz/test_authz_rpcs.py.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple

from liftbridge.broker.authz.client_grants import ClientGrants, Recorders
from liftbridge.broker.authz.policy import AuthorizationPolicy
from liftbridge.broker.authz.roles import ADMINISTRATION, NEEDS, NeededRight, to_publish, to_record
from liftbridge.broker.authz.rpcs import (
    CREATE_STREAM,
    PUBLISH,
    PUBLISH_TO_SUBJECT,
    RECORD_SUBJECT,
    RPCS,
    RequiredPermission,
)
from liftbridge.core.metadata.validation import RESERVED_NAMES, belongs_to_servers, shown
from liftbridge.proto import api_pb2
from liftbridge.protocol.grants import EVERYTHING, Grant
from liftbridge.protocol.names import API_SERVICE, DEAD_LETTER_SUFFIX

_MAY_PUBLISH = RequiredPermission(PUBLISH)
_MAY_RECORD = RequiredPermission(RECORD_SUBJECT)
_NO_GRANTS = ClientGrants(())
_MAX_NAMED_GRANTS = 3


class Demand(NamedTuple):
    """What a request needs, as actions of a policy file and as rights of roles."""

    action: str
    permissions: Sequence[tuple[RequiredPermission, str]]
    rights: Sequence[NeededRight]

    @staticmethod
    def of_call(path: str, request: Any) -> Demand:
        """Return the demand of a request to an RPC of `RPCS`."""
        method = path.rpartition("/")[2]
        return Demand(method, RPCS[path].needs(request), NEEDS.get(method, ADMINISTRATION)(request))

    @staticmethod
    def of_publish(stream: str) -> Demand:
        return Demand(PUBLISH, ((_MAY_PUBLISH, stream),), (to_publish(stream),))

    @staticmethod
    def of_recording(stream: str, subject: str, *, is_numbered: bool) -> Demand:
        need = to_record(stream, subject, is_numbered=is_numbered)
        return Demand(RECORD_SUBJECT, ((_MAY_RECORD, subject),), (need,))


class Denial(NamedTuple):
    """The action and the resource that were denied, and what would allow them."""

    action: str
    resource: str
    advice: str = ""

    def __str__(self) -> str:
        # Clients recognize this error by the prefix "The client is not authorized to call". Do not change it.
        text = f"The client is not authorized to call {self.action} on resource {shown(self.resource)}"
        return f"{text}; {self.advice}" if self.advice else text


class AccessRules:
    """The rules in force. `namespace` is the cluster's, whose subjects are reserved for the servers.

    Attributes:
        policy: the rules of the policy file, or None without one.
        recorders: finds the streams of a subject. The server sets it before it serves any call.
        has_stream: tells whether a stream exists, and is set likewise.
        streams_of_member: finds the streams on which a client needs a right to act for a member of a group,
            and is set likewise.
    """

    def __init__(self, policy: AuthorizationPolicy | None, namespace: str) -> None:
        self.policy = policy
        self.recorders: Recorders = lambda _: ()
        self.streams_of_member: Callable[[str, str, str], Iterable[str]] = lambda client, group, member: ()
        self.has_stream: Callable[[str], bool] = lambda _: True
        self._namespace = namespace
        self._grants: Mapping[str, Collection[Grant]] = {}
        self._indexes: dict[str, ClientGrants] = {}

    def use_grants(self, grants: Mapping[str, Collection[Grant]]) -> None:
        """Replace the grants. A client's index is kept for as long as its collection is the same object."""
        self._grants = grants
        self._indexes = {name: old for name, old in self._indexes.items() if grants.get(name) is old.grants}

    def _grants_of(self, client: str) -> ClientGrants:
        if (index := self._indexes.get(client)) is None:
            if not (grants := self._grants.get(client)):
                return _NO_GRANTS
            index = self._indexes[client] = ClientGrants(grants)
        return index

    def has_right(self, client: str, need: NeededRight) -> bool:
        return self._grants_of(client).covering(need, self.recorders) is not None

    def may_consume(self, client: str, group: str, stream: str) -> bool:
        """Return whether a client would be allowed a `Consume` call that names the stream."""
        request = api_pb2.ConsumeRequest(open=api_pb2.ConsumeOpen(groupId=group, streams=[stream]))
        return self.denial(client, Demand.of_call(API_SERVICE + "Consume", request)) is None

    def is_unrestricted(self, client: str, demand: Demand) -> bool:
        """Return whether a request is allowed without the limits of the roles below admin."""
        return self._grants_of(client).admin is not None or self._lacking_in_policy(client, demand) is None

    def denial(self, client: str, demand: Demand) -> Denial | None:
        """Return why a client may not make a request, or None if it may."""
        check, resource = demand.permissions[0]
        if not client:
            return Denial(check.action, resource)
        if (check.action == PUBLISH and resource in RESERVED_NAMES) or (
            check.action == PUBLISH_TO_SUBJECT and belongs_to_servers(resource, self._namespace)
        ):
            return Denial(check.action, resource, "only servers publish there")
        if (lacking := self._lacking_in_policy(client, demand)) is None:
            return None
        if self.policy is not None:
            for check, resource in demand.permissions:
                line = self.policy.line_of(client, resource, check.action, "deny")
                if line and not self.policy.allows(client, resource, check.action):
                    return Denial(check.action, resource, f"line {line} of the policy file denies it")
        uncovered = (need for need in self._rights(client, demand) if not self.has_right(client, need))
        if not (needs := list(islice(uncovered, _MAX_NAMED_GRANTS))):
            return None
        if self.policy is None or self._grants_of(client).grants:
            lacking = demand.action, needs[0].subject or needs[0].stream or needs[0].group or lacking[1]
        return Denial(*lacking, self._possible_typo(client, demand, needs[0]) + self._advice(client, needs))

    def _possible_typo(self, client: str, demand: Demand, need: NeededRight) -> str:
        """Warn of a stream that does not exist, if the client could find that out by listing the streams."""
        name = need.stream
        if not name or name.endswith((EVERYTHING, DEAD_LETTER_SUFFIX)) or self.has_stream(name):
            return ""
        if demand.action in (CREATE_STREAM, RECORD_SUBJECT) or not self._grants_of(client).grants:
            return ""
        if self.denial(client, Demand.of_call(API_SERVICE + "FetchMetadata", None)):
            return ""
        return "this server knows no stream of that name, so check the spelling; otherwise "

    def _rights(self, client: str, demand: Demand) -> Iterator[NeededRight]:
        for need in demand.rights:
            yield need
            if need.member and need.group is not None:
                for stream in self.streams_of_member(client, need.group, need.member):
                    yield need._replace(stream=stream)

    def _lacking_in_policy(self, client: str, demand: Demand) -> tuple[str, str] | None:
        """Return the first action and resource of a request that the policy file does not allow."""
        policy = self.policy
        for check, resource in demand.permissions:
            if policy is None or not any(
                policy.allows(client, *each) for each in _sufficient(policy, client, demand, check, resource)
            ):
                return check.action, resource
        return None

    def _advice(self, client: str, needs: Sequence[NeededRight]) -> str:
        grants = self._grants_of(client)
        missing = dict.fromkeys(grants.missing(client, need, self.recorders) for need in needs)
        if None in missing:
            return "no grant can name this; check the names in the request"
        advice = "it lacks " + " and ".join(f"`liftbridge grant {grant}`" for grant in missing)
        if needs[0].stream and (other := grants.foreign_recorder(needs[0], self.recorders)):
            advice += f", with which it would get the messages of stream {shown(other)}"
        return advice

    def reason(self, client: str, demand: Demand) -> str:
        """Return the grants or the lines of the policy file that allow a request that is not denied."""
        policy = self.policy
        if policy is None or self._lacking_in_policy(client, demand) is not None:
            grants = (self._grants_of(client).covering(need, self.recorders) for need in demand.rights)
            return " and ".join(f"the grant `{grant}`" for grant in dict.fromkeys(grants))
        lines = {
            policy.line_of(client, *each, "allow")
            for check, resource in demand.permissions
            for each in _sufficient(policy, client, demand, check, resource)
        }
        listed = ", ".join(f"line {line}" for line in sorted(lines) if line)
        return f"the policy file ({listed or 'no line denies it'})"


def _sufficient(
    policy: AuthorizationPolicy, client: str, demand: Demand, check: RequiredPermission, resource: str
) -> list[tuple[str, str]]:
    """Return the resources and actions of a policy file, each of which is enough for a permission."""
    found = [(resource, check.action)]
    if check.implied_by:
        found.append((resource, check.implied_by))
    # A rule for `orders.*` covers the subject `orders.1` of a partition, because it lets the client record
    # the same messages with a wildcard.
    is_numbered = check is _MAY_RECORD and demand.rights[0].is_numbered
    if is_numbered and not policy.line_of(client, resource, check.action, "deny"):
        found.append((resource.rpartition(".")[0] + ".*", check.action))
    return found
