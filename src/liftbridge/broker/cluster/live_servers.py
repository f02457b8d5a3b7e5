"""Asks the servers that are not down for a report, and says why the others have given none."""

from __future__ import annotations

from collections.abc import Collection

from liftbridge.broker.cluster.cluster import ClusterMember
from liftbridge.broker.requests import Answer, NoResponse, PeerRequest, Question, answered

# How long other servers may take to respond.
RESPONSE_TIMEOUT = 2.0


async def ask_members(
    cluster: ClusterMember,
    kind: PeerRequest[Question, Answer],
    question: Question,
    down: Collection[str] = (),
) -> tuple[dict[str, Answer], dict[str, str]]:
    """Return the answers of this server, the live ones and `down`, and why some have not responded."""
    state = cluster.controller.state
    servers = dict.fromkeys([cluster.controller.broker, *filter(state.registry.alive, state.brokers), *down])
    responses = await cluster.requests.ask_all(servers, kind, question, RESPONSE_TIMEOUT)
    silent = {server: each.reason for server, each in responses.items() if isinstance(each, NoResponse)}
    return answered(responses), silent


async def ask_live(
    cluster: ClusterMember,
    servers: Collection[str],
    kind: PeerRequest[Question, Answer],
    question: Question,
) -> dict[str, Answer | NoResponse]:
    """Ask those of `servers` that are alive, and return a response or a reason for every one."""
    state = cluster.controller.state
    live = [each for each in servers if each == cluster.controller.broker or state.registry.alive(each)]
    responses = await cluster.requests.ask_all(live, kind, question, RESPONSE_TIMEOUT)
    return {each: responses.get(each, NoResponse("it sends no heartbeats")) for each in servers}
