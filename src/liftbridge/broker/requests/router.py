"""Sends requests to one server, to several, or to the leaders of partitions, and dispatches incoming ones.

A caller need not know whether it addresses its own server: such a request is a call of the handler, without
encoding and without a timeout.

Invariants:
- Only `ask_leaders` and `ask_leader` retry, so only their requests must be idempotent.
- A handler reports expected failures in its answer. An exception is a bug or an invalid request.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Generic

import trio

from .declarations import Answer, PeerRequest, Question
from .failures import NoResponse, RequestDeclinedError

# The delay before partitions without a final answer are asked about again.
RETRY_DELAY = 0.05


@dataclass
class LeaderResponses(Generic[Answer]):
    """The result of `RequestRouter.ask_leaders`.

    Attributes:
        answers: the final answers, each of which covers one or more partitions.
        pending: the last response for each partition that has no final answer.
        asked: for each partition, the leader that this response is from, or "" if it had none.
    """

    answers: list[Answer]
    pending: dict[int, Answer | NoResponse]
    asked: dict[int, str] = field(default_factory=dict)

    def obstacle(self) -> tuple[int, str]:
        """Return a pending partition, and a phrase that says why it has no final answer.

        A missing or silent leader is named first, because a leader that is not ready may be waiting for it.
        """
        causes = []
        for number, response in self.pending.items():
            leader = self.asked.get(number)
            if leader is None:
                causes.append((2, number, "it is paused and has not resumed yet"))
            elif not leader:
                causes.append((0, number, "nobody leads it"))
            elif isinstance(response, NoResponse):
                causes.append((1, number, f"its leader {leader} does not answer"))
            else:
                causes.append((3, number, f"its leader {leader} runs, but has not taken it over yet"))
        return min(causes)[1:]


class RequestRouter:
    """The requests of one server.

    Arguments:
        own: the id of this server.
        send: sends a name and a payload to another server. It raises the errors of `failures.py`.
        linked: returns the ids of the other servers to which there is a link or a detour.
        leader_of: returns the leader of a partition of a stream, or "" if there is none.
    """

    def __init__(
        self,
        own: str,
        send: Callable[[str, str, bytes], Awaitable[bytes]],
        linked: Callable[[], Collection[str]],
        leader_of: Callable[[str, int], str],
    ) -> None:
        self.own = own
        self.linked = linked
        self._send = send
        self._leader_of = leader_of
        self._handlers: dict[str, tuple[PeerRequest[Any, Any], Callable[[Any], Awaitable[Any]]]] = {}

    def serve(
        self, kind: PeerRequest[Question, Answer], handler: Callable[[Question], Awaitable[Answer]]
    ) -> None:
        """Register the handler of a kind of request."""
        self._handlers[kind.name] = kind, handler

    async def dispatch(self, name: str, payload: bytes) -> bytes:
        """Handle a request of another server. Raises RequestDeclinedError if it has no handler."""
        if name not in self._handlers:
            raise RequestDeclinedError(f"this server has no handler for {name!r}")
        kind, handler = self._handlers[name]
        return await kind.handle(handler, payload)

    async def ask(
        self, server: str, kind: PeerRequest[Question, Answer], question: Question, seconds: float = math.inf
    ) -> Answer | NoResponse:
        """Send a request to a server, and wait up to `seconds` for its answer."""
        if server != self.own:
            return await kind.send(partial(self._send, server), question, seconds)
        if kind.name not in self._handlers:
            return NoResponse(f"server {server} is still starting", declined=True)
        answer: Answer = await self._handlers[kind.name][1](question)
        return answer

    async def ask_all(
        self,
        servers: Iterable[str],
        kind: PeerRequest[Question, Answer],
        question: Question,
        seconds: float = math.inf,
    ) -> dict[str, Answer | NoResponse]:
        """Send a request to several servers at once, and return their responses in the order of `servers`."""
        asked = list(servers)
        responses: dict[str, Answer | NoResponse] = {}

        async def ask(server: str) -> None:
            response = await self.ask(server, kind, question, seconds)
            responses[server] = response

        await _run_all(ask, asked)
        return {server: responses[server] for server in asked}

    async def ask_leaders(
        self,
        stream: str,
        partitions: Iterable[int],
        kind: PeerRequest[Question, Answer],
        question: Callable[[list[int]], Question],
        seconds: float,
        *,
        is_final: Callable[[list[int], Answer], bool] = lambda *_: True,
        prepare: Callable[[Collection[int]], Awaitable[object]] | None = None,
        retry: bool = True,
    ) -> LeaderResponses[Answer]:
        """Send each leader of some partitions one question about all of its own, for up to `seconds`.

        A partition is asked about again, at whichever server leads it by then, until it has a final answer.
        While the metadata names no leader, this server is asked: during its shutdown it may still lead. That
        is a question of its own, so that those partitions do not hold up the ones that this server leads.

        Arguments:
            question: returns the question about a leader's partitions.
            is_final: whether an answer about these partitions ends the retries for them.
            prepare: called before each attempt with the partitions that are left, for example to resume them.
            retry: False makes only one attempt.
        """
        late = NoResponse(f"no answer within {seconds:g} seconds", late=True)
        responses = LeaderResponses[Answer]([], dict.fromkeys(partitions, late))
        by_leader: defaultdict[str, list[int]] = defaultdict(list)

        async def ask(leader: str) -> None:
            led = by_leader[leader]
            response = await self.ask(leader or self.own, kind, question(led))
            if isinstance(response, NoResponse) or not is_final(led, response):
                responses.pending.update(dict.fromkeys(led, response))
                responses.asked.update(dict.fromkeys(led, leader))
                return
            responses.answers.append(response)
            for number in led:
                del responses.pending[number]

        with trio.move_on_after(seconds):
            while True:
                if prepare is not None:
                    await prepare(list(responses.pending))
                by_leader.clear()
                for number in responses.pending:
                    leader = self._leader_of(stream, number)
                    responses.asked.setdefault(number, leader)
                    by_leader[leader].append(number)
                await _run_all(ask, list(by_leader))
                if not (retry and responses.pending):
                    break
                await trio.sleep(RETRY_DELAY)
        return responses

    async def ask_leader(
        self,
        stream: str,
        partition: int,
        kind: PeerRequest[Question, Answer],
        question: Question,
        seconds: float,
        *,
        is_final: Callable[[Answer], bool] = lambda _: True,
        prepare: Callable[[Collection[int]], Awaitable[object]] | None = None,
    ) -> Answer | NoResponse:
        """Call `ask_leaders` for one partition, and return the final answer or else the last response."""
        responses = await self.ask_leaders(
            stream,
            [partition],
            kind,
            lambda _: question,
            seconds,
            is_final=lambda _, answer: is_final(answer),
            prepare=prepare,
        )
        return responses.answers[0] if responses.answers else responses.pending[partition]


def answered(responses: Mapping[str, Answer | NoResponse]) -> dict[str, Answer]:
    """Return the answers among the responses of `RequestRouter.ask_all`."""
    return {server: each for server, each in responses.items() if not isinstance(each, NoResponse)}


async def _run_all(ask: Callable[[str], Awaitable[None]], servers: list[str]) -> None:
    if len(servers) == 1:  # queues do this for every write of their state, so spare them a task
        await ask(servers[0])
        return
    async with trio.open_nursery() as nursery:
        for server in servers:
            nursery.start_soon(ask, server)
