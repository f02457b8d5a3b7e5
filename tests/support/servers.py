"""A cluster of real servers on one real NATS server, with helpers to query it."""

from __future__ import annotations

import contextlib
import functools
import signal
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import grpc
import waiting
from calls import TIMEOUT, own_log_only
from harness import Api, Nats, Server

from liftbridge.proto import api_pb2

# A server that is starting, or does not know a stream yet, answers with errors.
until = functools.partial(waiting.until, retry_on=grpc.RpcError)

# A server that the machine starves of processor time stays a member. So does a killed one, for a long time,
# while one that stops gracefully leaves at once.
NO_FAILOVER = {"clustering.session.timeout": "15s"}
# For the few tests that wait for a failover with real processes. Others belong in tests/virtual.
SLOW_FAILOVER = {"clustering.session.timeout": "6s"}


class Servers:
    """The servers of one cluster, by index. The first creates the cluster, and the others join it.

    `config` applies to every server.

    Attributes:
        all: the servers, running or not.
        nats: the NATS server that they share.
    """

    def __init__(self, directory: Path, count: int, config: dict[str, Any] | None = None) -> None:
        self.nats = Nats(directory / "nats")
        self._directory = directory
        self._config = config or {}
        self._apis: dict[tuple[str, object], Api] = {}
        self.all = [self._make(number) for number in range(count)]

    def _make(self, number: int) -> Server:
        config = {
            "clustering.server.id": f"s{number}",
            "clustering.raft.bootstrap.seed": number == 0,
            "logging.level": "info",
            **self._config,
        }
        server = Server(self._directory / f"server{number}", config, embedded=False)
        server.server_id = f"s{number}"
        return server

    def _start(self, server: Server) -> None:
        server.config["nats.servers"] = self.nats_urls()
        server.start()

    def join(self) -> Server:
        """Start one more server."""
        self.all.append(self._make(len(self.all)))
        self._start(self.all[-1])
        return self.all[-1]

    def start_together(self, *servers: Server) -> None:
        """Start servers that need each other for a majority."""
        for server in servers:
            server.spawn()
        for server in servers:
            server.wait_up()

    def __enter__(self) -> Servers:
        self.nats.start()
        try:
            for server in self.all:
                self._start(server)
            self.wait_members(len(self.all))
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *args: object) -> None:
        for server in self.all:
            server.close()
        self.nats.stop()

    def nats_url(self) -> str:
        """Where clients reach NATS."""
        return self.nats.url

    def nats_urls(self) -> list[str]:
        """Where the servers reach NATS."""
        return [self.nats_url()]

    def __getitem__(self, number: int) -> Server:
        return self.all[number]

    def named(self, server_id: str) -> Server:
        """The server with that id."""
        return self.all[int(server_id[1:])]

    def running(self) -> Iterator[Server]:
        """The running servers."""
        return (server for server in self.all if server.process is not None)

    def alive(self) -> bool:
        """Whether no server has exited without the test knowing."""
        return all(server.alive() for server in self.all)

    def wait_members(self, count: int) -> None:
        """Wait until every running server reports this number of members."""
        for server in self.running():
            api = self._api(server)
            until(lambda api=api: len(metadata(api).brokers) == count, alive=self.alive)

    def wait_in_sync(self, stream: str, count: int, partition: int = 0) -> None:
        """Wait until every running server reports this number of in-sync replicas."""
        for api in [self._api(server) for server in self.running()]:
            until(lambda api=api: len(described(api, stream, partition).isr) == count, alive=self.alive)

    def any_api(self) -> Api:
        """Return stubs for any running server."""
        return self._api(next(self.running()))

    def _api(self, server: Server) -> Api:
        """Return stubs for a server. They are cached until it exits, because tests poll."""
        key = server.server_id, server.process
        if key not in self._apis:
            self._apis[key] = server.api()
        return self._apis[key]

    def address(self, server: Server) -> str:
        """Where clients reach a server."""
        return server.address

    @contextlib.contextmanager
    def client(self, server: Server) -> Iterator[Api]:
        """Stubs to a server on a connection of their own, for a block."""
        # With connections of its own, a channel does not wait until those to a killed server are tried again.
        options = [("grpc.use_local_subchannel_pool", 1)]
        with grpc.insecure_channel(self.address(server), options=options) as channel:
            yield Api(channel)

    def leader_of(self, stream: str, partition: int = 0) -> Server:
        """Wait until the servers agree on a running leader of a partition, and return it."""
        return until(lambda: self._leader(stream, partition), alive=self.alive)

    def _leader(self, stream: str, partition: int) -> Server | None:
        leaders = {described(self._api(server), stream, partition).leader for server in self.running()}
        if len(leaders) != 1 or leaders == {""}:
            return None
        leader = self.named(leaders.pop())
        return leader if leader.process is not None else None


def metadata(api: Api, *streams: str) -> Any:
    """Fetch the cluster's metadata from a server."""
    return api.FetchMetadata(api_pb2.FetchMetadataRequest(streams=streams), timeout=TIMEOUT)


def described(api: Api, stream: str, partition: int = 0) -> Any:
    """Fetch a partition's metadata from a server."""
    (found,) = metadata(api, stream).streamMetadata
    return found.partitions[partition]


def messages(api: Api, stream: str, count: int, partition: int = 0, **fields: Any) -> Sequence[Any]:
    """The first messages of a partition."""
    request = api_pb2.SubscribeRequest(
        stream=stream, partition=partition, startPosition=api_pb2.EARLIEST, **fields
    )
    call = api.Subscribe(request, timeout=TIMEOUT, metadata=own_log_only(request))
    try:
        next(call)  # the handshake
        return [next(call) for _ in range(count)]
    finally:
        call.cancel()


def values(api: Api, stream: str, count: int, partition: int = 0, **fields: Any) -> Sequence[bytes]:
    """Return the values of the first messages of a partition."""
    return [message.value for message in messages(api, stream, count, partition, **fields)]


def stop_together(*servers: Server, number: int = signal.SIGTERM) -> None:
    """Send a signal to all servers before waiting for the end of any."""
    for server in servers:
        server.process.send_signal(number)
    for server in servers:
        server.wait_end()
