"""Subscriptions when the leadership of their partition moves."""

from __future__ import annotations

import grpc
import pytest
from calls import TIMEOUT, create
from operating import Operator
from servers import NO_FAILOVER, Servers, described, until

from liftbridge.client import sync
from liftbridge.proto import api_pb2


@pytest.fixture(scope="module")
def three(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("three"), 3, NO_FAILOVER) as servers:
        yield servers


def subscribe(server, name, **fields):
    """A subscription that is live."""
    call = server.api().Subscribe(api_pb2.SubscribeRequest(stream=name, **fields), timeout=TIMEOUT)
    assert next(call) == api_pb2.Message()
    return call


def end_of(call) -> grpc.StatusCode:
    """The status that ends a subscription."""
    with pytest.raises(grpc.RpcError) as ended:
        for _ in call:
            pass
    code: grpc.StatusCode = ended.value.code()
    return code


def test_running_subscription_ends_with_unavailable_when_another_server_leads(three):
    """Clients of the original server subscribe again then. FAILED_PRECONDITION means "paused" to them."""
    api = three.any_api()
    name = create(api, replicationFactor=3)
    leader = three.leader_of(name)
    follower = next(server for server in three.all if server is not leader)
    waits, reads = subscribe(leader, name), subscribe(leader, name, startPosition=api_pb2.EARLIEST)
    Operator(leader).ElectLeaders(stream=name, leader=follower.server_id)
    assert end_of(waits) is end_of(reads) is grpc.StatusCode.UNAVAILABLE


def test_running_subscription_ends_with_failed_precondition_when_the_partition_is_paused(three):
    api = three.any_api()
    name = create(api, replicationFactor=3)
    running = subscribe(three.leader_of(name), name)
    api.PauseStream(api_pb2.PauseStreamRequest(name=name), timeout=TIMEOUT)
    assert end_of(running) is grpc.StatusCode.FAILED_PRECONDITION


def test_client_reads_each_message_once_while_leadership_moves(three):
    api = three.any_api()
    name = create(api, replicationFactor=3)
    addresses = [server.address for server in three.all]
    with sync.connect(*addresses) as client, client.subscribe(name, start="earliest") as messages:
        read = []
        for number in range(6):
            leader = three[number % 3].server_id
            until(lambda: len(described(api, name).isr) == 3)
            Operator(three[0]).ElectLeaders(stream=name, leader=leader)
            until(lambda leader=leader: described(api, name).leader == leader)
            api.Publish(api_pb2.PublishRequest(stream=name, value=b"%d" % number), timeout=TIMEOUT)
            read.append(next(messages).value)
    assert read == [b"%d" % number for number in range(6)]
