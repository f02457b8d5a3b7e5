"""A cluster whose connections all pass through proxies, which inject network faults.

Each server listens on a private port and advertises that of its proxy (`host` and `port`, as behind any
forwarded port). A link is a pair of names: "s0", "s1" and so on for servers, "nats", and "client" for all
other processes.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import signal
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import trustme
from harness import Api, Nats, Server
from mirroring import write_sources
from ports import free_port
from servers import Servers

from liftbridge.client import Client, Options, connect, sync, tls_context

from .changing_values import SHORT_RETENTION
from .competing_writers import MASTER_KEY
from .machine import Machine, build
from .proxy import Address
from .proxy_process import ProxyProcess

NATS = "nats"
CLIENT = "client"
NATS_SERVERS = 3
JOINED = "# cluster"  # begins a part of the configuration of NATS
CURSORS = {"cursors.stream.partitions": 1, "cursors.stream.replication.factor": 3}


class Network(Servers):
    """Servers, a cluster of three NATS servers, and a proxy before each.

    All servers have the same `nats.servers`, so they spread over the NATS servers.

    With `tls`, the servers use TLS to their clients, to each other and to NATS. Without `machines`, they have
    the real disk and clock, and start sooner.

    Attributes:
        proxies: the proxies of all links.
        nats_servers: the NATS servers. All are "nats" for the proxies.
        machines: what each server runs on, by its name; empty without a compiler.
        nats_port: where clients reach the first NATS server.
        directory: has the files of all of them.
        ca_file: the certificate that clients trust; empty without TLS.
        held: the names of the resources that active faults have reserved.
    """

    def __init__(
        self,
        directory: Path,
        count: int,
        config: dict[str, Any] | None = None,
        *,
        tls: bool = False,
        machines: bool = True,
    ) -> None:
        super().__init__(directory, count, config)
        self.directory = directory
        for server in self.all:
            server.environment |= MASTER_KEY
        ports = [free_port() for _ in range(NATS_SERVERS)]
        others = [Nats(directory / f"nats{number}") for number in range(1, NATS_SERVERS)]
        self.nats_servers = [self.nats, *others]
        for number, nats in enumerate(self.nats_servers):
            nats.config = f"{_users()}\n{joined(number, ports)}"
        self.proxies = ProxyProcess(self._pids)
        self.nats_port = 0
        self.held: set[str] = set()
        self._ports: dict[str, int] = {}
        self._nats_ports: list[int] = []
        self._wiped = 0
        self.machines: dict[str, Machine] = {}
        directory.mkdir(exist_ok=True)
        library = build() if machines else None
        for server in self.all if library is not None else ():
            faults_file = directory / f"{server.server_id}.faults"
            machine = self.machines[server.server_id] = Machine(library, faults_file, server.data_dir)
            machine.host(server)
        self.ca_file = ""
        self._credentials = self._use_tls() if tls else None

    def _use_tls(self) -> grpc.ChannelCredentials:
        """Configure TLS everywhere, and return the credentials for clients."""
        authority = trustme.CA()
        ca, pem = str(self.directory / "ca.pem"), str(self.directory / "server.pem")
        authority.cert_pem.write_to_path(ca)
        self.ca_file = ca
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
        credentials = grpc.ssl_channel_credentials(authority.cert_pem.bytes())
        for nats in self.nats_servers:  # the publishers of plain NATS messages do not use TLS
            nats.config += f'tls {{cert_file: "{pem}", key_file: "{pem}"}}\nallow_non_tls: true\n'
        for server in self.all:
            server.config |= {"tls.cert": pem, "tls.key": pem, "clustering.tls.ca": ca, "nats.tls.ca": ca}
            server.config["clustering.secret"] = "the secret of the chaos cluster"
            server.api = partial(server.api, credentials)
        return credentials

    @contextlib.contextmanager
    def client(self, server: Server) -> Iterator[Api]:
        """See `Servers`."""
        if self._credentials is None:
            with super().client(server) as api:
                yield api
            return
        with self.channel(server) as channel:
            yield Api(channel)

    def channel(self, server: Server, *options: tuple[str, int]) -> grpc.Channel:
        """Return a channel with its own connection through the proxy of a server."""
        options += (("grpc.use_local_subchannel_pool", 1),)
        if self._credentials is None:
            return grpc.insecure_channel(self.address(server), options)
        return grpc.secure_channel(self.address(server), self._credentials, options)

    def api(self, server: Server) -> Api:
        """Stubs to a server that is up, past its proxy. They share one connection until it restarts."""
        return self._api(server)

    def connect(self) -> contextlib.AbstractContextManager[sync.Client]:
        """Connect the Python client through the proxies."""
        return sync.connect(*self.addresses, tls=tls_context(ca=self.ca_file) if self.ca_file else None)

    def connect_async(self, **options: int) -> contextlib.AbstractAsyncContextManager[Client]:
        """Like `connect`, for the asynchronous client."""
        tls = tls_context(ca=self.ca_file) if self.ca_file else None
        return connect(*self.addresses, tls=tls, options=Options(**options))

    @property
    def addresses(self) -> list[str]:
        """The addresses at which clients reach the servers."""
        return [self.address(server) for server in self.all]

    @property
    def names(self) -> Sequence[str]:
        """The names of the servers."""
        return [server.server_id for server in self.all]

    def __enter__(self) -> Network:
        self.proxies.__enter__()
        for nats in self.nats_servers[1:]:
            nats.start()
        for nats in self.nats_servers:
            self._nats_ports.append(self.proxies.listen(NATS, partial(_nats_address, nats)))
        self.nats_port = self.proxies.listen(NATS, partial(_nats_address, self.nats), CLIENT)
        for server in self.all:
            where = partial(_address, server)
            port = self.proxies.listen(server.server_id, where)
            # Clients get a separate proxy, because they connect often and identifying a peer is slow.
            self._ports[server.server_id] = self.proxies.listen(server.server_id, where, CLIENT)
            server.grpc_port = free_port()
            server.config |= {"host": "127.0.0.1", "port": port, "clustering.port": port}
        own = {"servers": self.addresses, **({"tls.ca": self.ca_file} if self.ca_file else {})}
        sources = write_sources(self.directory / "own.yaml", own=own)
        for server in self.all:
            server.config = SHORT_RETENTION | sources | server.config
        # The last server creates the cursors stream, so that the stream is replicated.
        self.all[-1].config |= CURSORS
        super().__enter__()  # if it fails it exits, proxies included
        for server in self.all:
            # A wiped server must rejoin this cluster, even if it cannot reach the others for a while.
            server.config |= {"clustering.raft.bootstrap.seed": False, **CURSORS}
        return self

    def __exit__(self, *args: object) -> None:
        super().__exit__(*args)
        for nats in self.nats_servers[1:]:
            nats.stop()
        self.proxies.__exit__()

    def nats_urls(self) -> list[str]:
        """Where servers reach NATS: at the proxies."""
        return [f"nats://127.0.0.1:{port}" for port in self._nats_ports]

    def deny_subscriptions(self, *subjects: str) -> None:
        """Have the running NATS servers refuse subscriptions to these subjects, and to no others."""
        for nats in self.nats_servers:
            assert nats.process is not None, "NATS does not run"
            file = nats.directory / "nats-server.conf"
            _, _, joined = nats.config.partition(JOINED)
            before, nats.config = nats.config, f"{_users(*subjects)}\n{JOINED}{joined}"
            file.write_text(file.read_text().replace(before, nats.config))
            nats.process.send_signal(signal.SIGHUP)

    def _pids(self) -> dict[str, int]:
        running = [(server.server_id, server.process) for server in self.all]
        return {name: process.pid for name, process in running if process is not None}

    def address(self, server: Server) -> str:
        """Where clients reach a server: at its proxy."""
        return f"127.0.0.1:{self._ports[server.server_id]}"

    # -- processes

    def ended(self) -> list[Server]:
        """Return the servers that have exited unexpectedly, and record them as stopped."""
        found = []
        for server in self.all:
            if (
                server.server_id not in self.held
                and server.process is not None
                and server.process.poll() is not None
            ):
                server.wait_end()
                found.append(server)
        return found

    def ask_to_stop(self, server: Server) -> None:
        """Send SIGTERM without waiting for the exit."""
        assert server.process is not None, "it does not run"
        server.process.send_signal(signal.SIGTERM)

    def wipe(self, server: Server) -> None:
        """Kill a server and delete its data."""
        server.kill()
        shutil.rmtree(server.data_dir)
        self._wiped += 1

    @contextlib.contextmanager
    def clocks_ahead(self, seconds: float) -> Iterator[None]:
        """Set the clocks of all servers ahead of the real time during a block."""
        before = {machine: machine.clock_error for machine in self.machines.values()}
        for machine in before:
            machine.clock(seconds)
        try:
            yield
        finally:
            for machine, error in before.items():
                machine.clock(error)

    def all_vote(self) -> bool:
        """Whether every server has a vote in the metadata, also those that have lost their disk.

        The leader logs each promotion. If it dies before that, the result stays false, which is safe.
        """
        given = sum(server.log.count("Raft members changed: Promote") for server in self.all)
        return given == len(self.all) - 1 + self._wiped


def _users(*denied: str) -> str:
    """Return the permissions section of a NATS configuration."""
    permissions = f'publish: ">", subscribe: {{allow: ">", deny: {json.dumps(denied)}}}'
    user = f"{{user: anybody, password: none, permissions: {{{permissions}}}}}"
    return f"authorization: {{users: [{user}]}}\nno_auth_user: anybody"


def joined(number: int, ports: Sequence[int]) -> str:
    """The part of a NATS configuration that connects a server with the others. Clients do not learn of these,
    as they would go past the proxies."""
    routes = [f"nats://127.0.0.1:{port}" for port in ports if port != ports[number]]
    return f"""{JOINED}
server_name: nats{number}
cluster {{
    name: chaos
    listen: "127.0.0.1:{ports[number]}"
    no_advertise: true
    routes: {json.dumps(routes)}
}}
"""


def _nats_address(nats: Nats) -> Address | None:
    return None if nats.process is None else ("127.0.0.1", nats.port)


def _address(server: Server) -> Address | None:
    return None if server.process is None else ("127.0.0.1", server.grpc_port)
