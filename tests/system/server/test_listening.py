"""Where servers listen: all interfaces are those with IPv4 and those with IPv6."""

import errno
import re
import socket
import urllib.request

import grpc
import pytest
import trio
from harness import Api, Server

from liftbridge.net import listening
from liftbridge.net.listening import open_listeners
from liftbridge.proto import api_pb2


def has_ipv6():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


needs_ipv6 = pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6")


def close(listeners):
    for each in listeners:
        each.socket.close()


def places(listeners):
    return [each.socket.getsockname()[:2] for each in listeners]


@needs_ipv6
@pytest.mark.parametrize("host", ["", "::"])
async def test_all_interfaces_are_those_of_both_protocols_at_one_port(host):
    listeners = await open_listeners(host, 0)
    port = listeners[0].socket.getsockname()[1]
    assert places(listeners) == [("0.0.0.0", port), ("::", port)]
    close(listeners)


async def test_zeros_with_dots_mean_ipv4():
    listeners = await open_listeners("0.0.0.0", 0)
    assert [host for host, _ in places(listeners)] == ["0.0.0.0"]
    close(listeners)


@pytest.mark.parametrize("problem", [errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL])
async def test_a_machine_without_ipv6_uses_ipv4(monkeypatch, problem):
    opens = trio.open_tcp_listeners

    async def without(port, *, host, backlog):
        if ":" in host:
            raise OSError(problem, "no IPv6 here")
        return await opens(port, host=host, backlog=backlog)

    monkeypatch.setattr(listening.trio, "open_tcp_listeners", without)
    listeners = await open_listeners("", 0)
    assert [host for host, _ in places(listeners)] == ["0.0.0.0"]
    close(listeners)


@needs_ipv6
async def test_a_port_that_another_program_has_is_an_error():
    with socket.create_server(("::", 0), family=socket.AF_INET6) as other:
        with pytest.raises(OSError, match="in use") as caught:
            await open_listeners("", other.getsockname()[1])
        assert caught.value.errno == errno.EADDRINUSE


@needs_ipv6
def test_a_server_on_all_interfaces_answers_both_protocols(tmp_path):
    with Server(tmp_path, {"listen": ":0", "http.listen": ":0"}) as server:
        for host in ("127.0.0.1", "[::1]"):
            with grpc.insecure_channel(f"{host}:{server.grpc_port}") as channel:
                (broker,) = Api(channel).FetchMetadata(api_pb2.FetchMetadataRequest(), timeout=30).brokers
            assert broker.port == server.grpc_port
        port = int(re.search(r"metrics and health at http://\S+:(\d+)", server.log)[1])
        for host in ("127.0.0.1", "[::1]"):
            with urllib.request.urlopen(f"http://{host}:{port}/readyz", timeout=30) as answer:
                assert answer.status == 200
