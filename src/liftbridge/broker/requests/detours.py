"""Finds a third server through which this one can talk to a server that it does not reach.

The cluster replaces a server only if the controller misses its heartbeats. A broken link between two other
servers therefore lasts, and would stop everything that needs both, such as a queue whose stream and state
have different leaders. While an active server is out of reach, this one asks the others whom they reach.
Requests then take a detour through one of them, and so do forwarded calls (`broker/forwarding`).

Invariants:
- A detour has one server in the middle, which uses only its own link. Requests cannot circle.
- A request is sent once, and its sender learns whether it may have had an effect, as on a direct link.
- Raft, heartbeats and replication take no detour, so sessions, leases and the ISR reflect the real links.

Tests: tests/broker/requests/test_detours.py, tests/virtual/test_virtual_detours.py.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection
from functools import partial

import trio

from liftbridge.broker.periodic import next_check
from liftbridge.proto.internal_pb2 import ReachedServers, RelayedRequest, RelayedResponse

from .declarations import NOTHING, PeerRequest
from .failures import NoResponse, RequestDeclinedError, ResponseLostError, UnreachableError
from .router import RequestRouter, answered

REACHED = PeerRequest("server.reached", NOTHING, ReachedServers)
RELAY = PeerRequest("server.relay", RelayedRequest, RelayedResponse)
POLL_INTERVAL = 0.5
POLL_TIMEOUT = 1.0

logger = logging.getLogger("liftbridge.cluster")


class DetourTable:
    """The detours of one server. `send` and `linked` extend the arguments of the same names by them.

    Arguments:
        send: sends a name and a payload over the link to a server. It raises the errors of `failures.py`.
        linked: returns the other servers to which there is a link.
        unreachable: returns the servers to which this one cannot connect. They may have opened a link.
        active: returns the other servers whose heartbeats the controller receives.
    """

    def __init__(
        self,
        send: Callable[[str, str, bytes], Awaitable[bytes]],
        linked: Callable[[], Collection[str]],
        unreachable: Callable[[], Collection[str]],
        active: Callable[[], Collection[str]],
    ) -> None:
        self._send = send
        self._linked = linked
        self._unreachable = unreachable
        self._active = active
        self._relays: dict[str, str] = {}  # the server in the middle, by destination

    def relay_for(self, server: str) -> str | None:
        """Return the server in the middle of the detour to `server`, or None if there is no detour."""
        return self._relays.get(server)

    def linked(self) -> list[str]:
        """Return the other servers to which there is a link or a detour."""
        return list(dict.fromkeys([*self._linked(), *self._relays]))

    async def send(self, server: str, name: str, payload: bytes) -> bytes:
        """Send a request over the link to a server, or else on its detour. Raises as a link does."""
        relay = self.relay_for(server)
        if relay is None or server in self._linked():
            return await self._send(server, name, payload)
        request = RelayedRequest(server=server, name=name, payload=payload)
        response = await RELAY.send(partial(self._send, relay), request)
        if isinstance(response, NoResponse):
            # This is not `declined` even if the relay has declined, which says nothing about the destination.
            failure = ResponseLostError if response.lost else UnreachableError
            raise failure(f"there is no connection to it, and the detour through {relay} failed: {response}")
        match response.WhichOneof("outcome"):
            case "payload":
                return response.payload
            case "unreachable":
                raise UnreachableError(response.unreachable)
            case "declined":
                raise RequestDeclinedError(response.declined)
            case _:
                raise ResponseLostError(response.lost)

    async def run(self, requests: RequestRouter) -> None:
        """Keep the detours up to date, and relay the requests of other servers, until cancelled."""
        requests.serve(REACHED, self._answer_reached)
        requests.serve(RELAY, self._relay)
        while True:
            await trio.sleep_until(next_check(POLL_INTERVAL))
            before = self._relays
            self._relays = await self._find_relays(requests)
            for server, relay in self._relays.items():
                if before.get(server) != relay:
                    logger.info("server %s cannot be reached; calls to it go through %s", server, relay)
            for server in sorted(before.keys() - self._relays.keys()):
                logger.info("calls to server %s no longer go through %s", server, before[server])

    async def _find_relays(self, requests: RequestRouter) -> dict[str, str]:
        reached = self._reached()
        missing = [server for server in self._active() if server not in reached]
        if not missing:
            return {}
        responses = await requests.ask_all(reached, REACHED, None, POLL_TIMEOUT)
        return {
            server: relay
            for relay, answer in answered(responses).items()
            for server in missing
            if server in answer.servers
        }

    def _reached(self) -> list[str]:
        """Return the servers that both requests and forwarded calls reach without a detour."""
        return sorted({*self._linked()} - {*self._unreachable()})

    async def _answer_reached(self, _: None) -> ReachedServers:
        return ReachedServers(servers=self._reached())

    async def _relay(self, request: RelayedRequest) -> RelayedResponse:
        try:
            return RelayedResponse(payload=await self._send(request.server, request.name, request.payload))
        except UnreachableError as error:
            return RelayedResponse(unreachable=str(error))
        except RequestDeclinedError as error:
            return RelayedResponse(declined=str(error))
        except ResponseLostError as error:
            return RelayedResponse(lost=str(error))
