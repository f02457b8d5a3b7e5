"""Request routers that are connected to each other in memory."""

from __future__ import annotations

from functools import partial

import trio

from liftbridge.broker.requests import RequestRouter, UnreachableError


class Routers(dict):
    """A router for each server, by its id.

    Attributes:
        asked: the servers to which requests were sent, in order.
        down: the servers that cannot be reached.
        faults: coroutine functions by server, which run before a request reaches it.
        leaders: the leader of each partition number, in any stream.
    """

    def __init__(self, *names: str) -> None:
        self.asked, self.down, self.faults, self.leaders = [], set(), {}, {}
        for name in names:
            self[name] = RequestRouter(name, self._send, partial(self._linked, name), self._leader_of)

    def _linked(self, own: str) -> list[str]:
        return [name for name in self if name != own and name not in self.down]

    def _leader_of(self, stream: str, number: int) -> str:
        return self.leaders[number]

    async def _send(self, server: str, name: str, payload: bytes) -> bytes:
        self.asked.append(server)
        await self.faults.get(server, trio.lowlevel.checkpoint)()
        if server in self.down:
            raise UnreachableError(f"there is no link to {server}")
        return await self[server].dispatch(name, payload)
