"""Finds the process that has opened a connection on loopback, by looking into /proc.

A search makes hundreds of system calls, so one serves all waiting connections. Otherwise peers on a busy
machine could give up and reconnect faster than they are identified.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Iterable, Iterator


class SocketOwners:
    """`pids` gives the process id for each name. Any other process is called "client"."""

    def __init__(self, pids: Callable[[], dict[str, int]]) -> None:
        self._pids = pids
        self._searching = asyncio.Lock()
        self._waiting: list[tuple[tuple[int, int], asyncio.Future[str]]] = []

    async def find(self, port: int, peer_port: int) -> str:
        """Return the name of the process that owns the socket with these ports."""
        owner = asyncio.get_running_loop().create_future()
        self._waiting.append(((port, peer_port), owner))
        async with self._searching:
            if not owner.done():
                sockets, futures = zip(*self._waiting, strict=True)
                self._waiting.clear()
                names = await asyncio.to_thread(lambda: _search(sockets, self._pids()))
                for future, name in zip(futures, names, strict=True):
                    future.set_result(name)
        return owner.result()


def _search(sockets: Iterable[tuple[int, int]], pids: dict[str, int]) -> list[str]:
    files = {}
    with open("/proc/net/tcp") as table:
        for fields in map(str.split, table):
            files.setdefault((fields[1][-4:], fields[2][-4:]), f"socket:[{fields[9]}]")
    owners = {file: name for name, pid in pids.items() for file in _open_files(pid)}
    return [owners.get(files.get((f"{port:04X}", f"{peer:04X}")), "client") for port, peer in sockets]


def _open_files(pid: int) -> Iterator[str]:
    """Yield the open files of a process, or nothing if it has exited."""
    with contextlib.suppress(OSError):
        for entry in os.scandir(f"/proc/{pid}/fd"):
            with contextlib.suppress(OSError):
                yield os.readlink(entry.path)
