"""Calls and requests reach a released server through a third one, with the rights of their client."""

import json
import sys

import grpc
import pytest
import released
from calls import TIMEOUT, refused
from chaos.network import Network
from secured import Files, all_rules
from servers import NO_FAILOVER, metadata, until

from liftbridge.client import Move, sync
from liftbridge.proto import api_pb2

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="the proxies look into /proc"),
    pytest.mark.timeout(900),  # the released version may have to be built first
]


class SecuredNetwork(Network):
    """Three servers with mutual TLS. The first runs the previous release, and only `admin` has rights."""

    def __init__(self, directory):
        self.files = files = Files(directory / "files")
        files.write_policy(*all_rules("admin", "t"))
        config = files.config(clustering_tls_ca=str(files.directory / "ca.pem"))
        super().__init__(directory, 3, config | NO_FAILOVER, machines=False)
        self[0].environment |= released.environment()

    def wait_members(self, count):
        for api in (self.files.api(server, "admin") for server in self.all):
            until(lambda api=api: len(metadata(api).brokers) == count, alive=self.alive)


def subscribe(api, metadata=()):
    call = api.Subscribe(api_pb2.SubscribeRequest(stream="t"), metadata=metadata, timeout=TIMEOUT)
    next(call)
    return call


def has_detour(server):
    log = "".join(server.lines)
    return log.rfind("server s0 cannot be reached; calls") > log.rfind("calls to server s0 no longer go")


def test_released_leader_knows_the_client_of_a_call_that_takes_a_detour(tmp_path):
    with SecuredNetwork(tmp_path) as network:
        files, old = network.files, network[0]
        old.stop()  # passes on the role of the controller
        old.start()
        network.wait_members(3)
        middle = network.named(files.status(network[1], "admin").controller)
        (entry,) = (server for server in network.all[1:] if server is not middle)
        with sync.connect(entry.address, tls=files.context("admin")) as client:
            client.create_stream("t", replication_factor=1)
            client.cluster.reassign([Move("t", 0, ("s0",))])
            until(lambda: list(client.stream("t").partitions[0].replicas) == ["s0"])
            until(lambda: not has_detour(entry))  # the restart may have left one
            network.proxies.refuse(entry.server_id, "s0")
            network.proxies.refuse("s0", entry.server_id)
            until(lambda: has_detour(entry))

            call = subscribe(files.api(entry, "admin"))
            (found,) = client.cluster.readers("t").subscriptions
            assert (found.broker, found.client) == ("s0", "admin")
            call.cancel()

        claim = [
            ("liftbridge-forwarded", f":{json.dumps(['ipv4:127.0.0.1:1', 'admin', ''])}"),
            ("liftbridge-unreachable", "s0"),
        ]
        for server, headers in (entry, ()), (middle, claim):
            with refused(grpc.StatusCode.PERMISSION_DENIED):
                subscribe(files.api(server, "somebody"), headers)
