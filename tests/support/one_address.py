"""Clusters whose advertised addresses are unreachable, for the tests of clients and commands.

The fixtures `deployment` and `cluster_deployment` (tests/conftest.py) put these classes in the place of
`Server` and `Servers`. The same tests then show that every connection takes the client's routes.

Invariant: no advertised address accepts a connection, not even that of the server which a client is given.
Each is a port on loopback that is bound but does not listen, so no other program can take it.

Tests: tests/support/test_one_address.py.
"""

from __future__ import annotations

import contextlib
import socket
from pathlib import Path
from typing import Any

from harness import Server
from operating import wait_formed
from ports import free_port
from servers import NO_FAILOVER, Servers


def _unreachable(resources: contextlib.ExitStack) -> dict[str, Any]:
    """Return the addresses of a server that tells only other servers where it listens."""
    refusing = resources.enter_context(socket.socket())
    refusing.bind(("127.0.0.1", 0))
    port = free_port()
    return {
        "listen": f"127.0.0.1:{port}",
        "host": "127.0.0.1",
        "port": refusing.getsockname()[1],
        "clustering.host": "127.0.0.1",
        "clustering.port": port,
    }


class UnreachableServers(Servers):
    """A cluster in which a client reaches only the server whose `address` it is given."""

    def __init__(self, *args: Any, **options: Any) -> None:
        self._ports = contextlib.ExitStack()
        super().__init__(*args, **options)

    def _make(self, number: int) -> Server:
        server = super()._make(number)
        server.config |= _unreachable(self._ports)
        return server

    def __exit__(self, *args: object) -> None:
        with self._ports:
            super().__exit__(*args)


class OneAddress(Server):
    """The only reachable server of three, as behind a forwarded port. The arguments apply to all of them.

    Use it as a context manager. `stop`, `start`, the log and the data directory concern this server alone.

    Attributes:
        hidden: the other two servers. The first one embeds the NATS server and creates the cluster, so it
            begins as the controller and as the leader of the cursors.
    """

    def __init__(self, directory: Path, config: dict[str, Any] | None = None, **options: Any) -> None:
        self._resources = contextlib.ExitStack()
        seed, second, own = (
            {
                **NO_FAILOVER,
                **(config or {}),
                **_unreachable(self._resources),
                "clustering.server.id": f"s{number}",
                "clustering.raft.bootstrap.seed": number == 0,
            }
            for number in range(3)
        )
        self.hidden = [
            Server(directory / "s0", seed, **options),
            Server(directory / "s1", second, embedded=False, **options),
        ]
        super().__init__(directory / "s2", own, embedded=False, **options)

    @property
    def nats_pid(self) -> int:
        return self.hidden[0].nats_pid

    def __enter__(self) -> OneAddress:
        seed, second = self.hidden
        with self._resources as resources:
            self.nats_url = resources.enter_context(seed).nats_url
            for server in (second, self):
                server.config["nats.servers"] = [self.nats_url]
                resources.callback(server.close)
                server.spawn()
            wait_formed([seed, second.wait_up(), self.wait_up()])
            self._resources = resources.pop_all()
        return self

    def __exit__(self, *args: object) -> None:
        self._resources.close()
