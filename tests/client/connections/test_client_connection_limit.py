"""Connections beyond the server's limit are refused with a clear error."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import grpc
import pytest
from calls import TIMEOUT
from client_support import both_backends, run
from harness import Api, Server

import liftbridge.client as lc
from liftbridge.proto import api_pb2

ALLOWED, BEYOND = 3, 40
LINE = "refusing connections"
REASON = "127.0.0.1 has 3 connections to the server: limits.connections.per.address allows no more"


@pytest.fixture
def server(tmp_path):
    with Server(tmp_path / "server", {"limits.connections.per.address": ALLOWED}) as running:
        yield running
        assert "Traceback" not in running.log


@pytest.fixture
def crowded(server):
    """The server, with as many connections as it allows."""
    with ExitStack() as open_channels:
        for _ in range(ALLOWED):
            fetch(open_channels.enter_context(own_channel(server)))
        yield server


def own_channel(server):
    """A channel that shares no connection with others."""
    return grpc.insecure_channel(server.address, options=[("grpc.use_local_subchannel_pool", 1)])


def fetch(channel):
    return Api(channel).FetchMetadata(api_pb2.FetchMetadataRequest(), timeout=TIMEOUT)


def test_refused_connections_are_reported_to_grpcio_and_logged_once(crowded):
    def refusal(_):
        with own_channel(crowded) as channel, pytest.raises(grpc.RpcError) as caught:
            fetch(channel)
        return caught.value

    with ThreadPoolExecutor(8) as workers:
        errors = list(workers.map(refusal, range(BEYOND)))
    assert {error.code() for error in errors} == {grpc.StatusCode.RESOURCE_EXHAUSTED}
    assert all(REASON in error.details() for error in errors)
    crowded.wait_log(LINE)
    assert crowded.log.count(LINE) == 1
    assert crowded.log.count(REASON) == 1


@both_backends
def test_refused_connection_raises_resource_exhausted_error(crowded, backend):
    async def scenario():
        with pytest.raises(lc.ResourceExhaustedError, match=REASON):
            async with lc.connect(crowded.address) as client:
                await client.metadata()

    run(backend, scenario)


def test_client_that_closes_a_connection_can_connect_again(server):
    with own_channel(server) as channel:
        fetch(channel)
        for _ in range(2 * ALLOWED):
            with own_channel(server) as other:
                fetch(other)
