"""A cluster behind one address, which stands in for a single server in the tests of clients and commands.

A server fixture that builds its server with the fixture `deployment` (tests/conftest.py) can get this class
instead of `Server`. The same tests then show that every connection takes the client's routes.

Invariants:
- No advertised address accepts a connection, not even that of the server which the test reaches. Each is a
  port on loopback that is bound but does not listen, so no other program can take it.
- Another server creates the cluster, so it begins as the controller and as the leader of the cursors.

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
from servers import NO_FAILOVER


class OneAddress(Server):
    """The only reachable server of three, as behind a forwarded port. The arguments apply to all of them.

    Use it as a context manager. `stop`, `start`, the log and the data directory concern this server alone.

    Attributes:
        hidden: the other two servers. The first one embeds the NATS server.
    """

    def __init__(self, directory: Path, config: dict[str, Any] | None = None, **options: Any) -> None:
        self._resources = contextlib.ExitStack()
        seed, second, own = ({**NO_FAILOVER, **(config or {}), **self._identity(n)} for n in range(3))
        self.hidden = [
            Server(directory / "s0", seed, **options),
            Server(directory / "s1", second, embedded=False, **options),
        ]
        super().__init__(directory / "s2", own, embedded=False, **options)

    def _identity(self, number: int) -> dict[str, Any]:
        """Return the settings of a server that only the other servers can find."""
        refusing = self._resources.enter_context(socket.socket())
        refusing.bind(("127.0.0.1", 0))
        port = free_port()
        return {
            "clustering.server.id": f"s{number}",
            "clustering.raft.bootstrap.seed": number == 0,
            "listen": f"127.0.0.1:{port}",
            "host": "127.0.0.1",
            "port": refusing.getsockname()[1],
            "clustering.host": "127.0.0.1",
            "clustering.port": port,
        }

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
