"""Handles `CheckAccess`, which asks whether a client may do something, and why.

Invariant: the answer comes from the code that decides real calls, for requests built from the question.

Tests: tests/system/server/test_server_roles.py.
"""

from __future__ import annotations

from typing import Any

from google.protobuf import message_factory
from google.protobuf.message import Message

from liftbridge.broker.authz.authorizer import RpcAuthorizer
from liftbridge.broker.authz.decisions import Demand
from liftbridge.broker.authz.rpcs import RPCS
from liftbridge.core.metadata.validation import shown
from liftbridge.proto import cluster_pb2
from liftbridge.protocol import grants
from liftbridge.protocol.metadata_errors import invalid

_PATHS = {path.rpartition("/")[2]: path for path in RPCS}
# The fields of requests that take each part of a question.
_FIELDS = {
    "stream": ("stream", "streams", "name"),
    "group": ("group", "groups", "groupId", "cursorId"),
    "subject": ("subject", "add_subjects"),
}


def check_access(
    authorizer: RpcAuthorizer | None, question: cluster_pb2.CheckAccessRequest
) -> cluster_pb2.CheckAccessResponse:
    """Decide each call that a question is about. Raises MetadataError if the question is malformed."""
    response = cluster_pb2.CheckAccessResponse()
    for method in _methods(question):
        if authorizer is None:
            response.decisions.add(rpc=method, allowed=True, reason="authorization is off on this server")
            continue
        path = _PATHS[method]
        described: Any = question.DESCRIPTOR.file.pool.FindMethodByName(path[1:].replace("/", "."))
        request = message_factory.GetMessageClass(described.input_type)()
        _fill(request, question)
        demand = Demand.of_call(path, request)
        if denial := authorizer.rules.denial(question.client, demand):
            response.decisions.add(rpc=method, reason=denial.advice)
        else:
            reason = authorizer.rules.reason(question.client, demand)
            response.decisions.add(rpc=method, allowed=True, reason=reason)
    return response


def _methods(question: cluster_pb2.CheckAccessRequest) -> tuple[str, ...]:
    """Return the RPC that a question names, or the main RPCs of its role."""
    if not question.client:
        raise invalid("the question needs a client")
    if question.action in _PATHS:
        return (question.action,)
    if question.action not in grants.ROLES:
        raise invalid(
            f"{shown(question.action)} is neither an RPC, such as DeleteStream, nor one of the roles "
            f"{', '.join(grants.ROLES)}"
        )
    try:
        grants.checked_grant(
            question.client, question.action, question.stream, question.group, question.subject
        )
    except ValueError as error:
        raise invalid(str(error)) from None
    observed = "Status" if question.stream == grants.EVERYTHING else "DescribeReaders"
    return {
        grants.PUBLISH: ("PublishToSubject",) if question.subject else ("Publish",),
        grants.CONSUME: ("Consume",) if question.group else ("Subscribe",),
        grants.WORK: ("Work",),
        grants.MANAGE: ("CreateStream", "EditStream", "DeleteStream"),
        grants.OBSERVE: (observed, "DescribeGroups") if question.group else (observed,),
        grants.ADMIN: ("ChangeGrants",),
    }[question.action]


def _fill(request: Message, question: cluster_pb2.CheckAccessRequest) -> None:
    fields = request.DESCRIPTOR.fields_by_name
    for inner in ("open", "consumer"):
        if inner in fields and fields[inner].message_type is not None:
            _fill(getattr(request, inner), question)
    for part, names in _FIELDS.items():
        if value := getattr(question, part):
            for name in set(names).intersection(fields):
                if isinstance(getattr(request, name), str):
                    setattr(request, name, value)
                elif fields[name].message_type is None:
                    getattr(request, name).append(value)
