"""Subscriptions when the leadership of their partition moves."""

from __future__ import annotations

import grpc
import pytest
from calls import TIMEOUT, create
from operating import Operator
from servers import NO_FAILOVER, Servers, described, until

from liftbridge.client import sync
from liftbridge.proto import api_pb2


@pytest.fixture
def three(tmp_path):
    with Servers(tmp_path, 3, NO_FAILOVER) as servers:
        yield servers


def subscribe(server, **fields):
    """A subscription that is live."""
    call = server.api().Subscribe(api_pb2.SubscribeRequest(stream="orders", **fields), timeout=TIMEOUT)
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
    create(api, "orders", replicationFactor=3)
    leader = three.leader_of("orders")
    follower = next(server for server in three.all if server is not leader)
    waits, reads = subscribe(leader), subscribe(leader, startPosition=api_pb2.EARLIEST)
    Operator(leader).ElectLeaders(stream="orders", leader=follower.server_id)
    assert end_of(waits) is end_of(reads) is grpc.StatusCode.UNAVAILABLE


def test_running_subscription_ends_with_failed_precondition_when_the_partition_is_paused(three):
    api = three.any_api()
    create(api, "orders", replicationFactor=3)
    running = subscribe(three.leader_of("orders"))
    api.PauseStream(api_pb2.PauseStreamRequest(name="orders"), timeout=TIMEOUT)
    assert end_of(running) is grpc.StatusCode.FAILED_PRECONDITION


def test_client_reads_each_message_once_while_leadership_moves(three):
    api = three.any_api()
    create(api, "orders", replicationFactor=3)
    addresses = [server.address for server in three.all]
    with sync.connect(*addresses) as client, client.subscribe("orders", start="earliest") as messages:
        read = []
        for number in range(6):
            leader = three[number % 3].server_id
            until(lambda: len(described(api, "orders").isr) == 3)
            Operator(three[0]).ElectLeaders(stream="orders", leader=leader)
            until(lambda leader=leader: described(api, "orders").leader == leader)
            api.Publish(api_pb2.PublishRequest(stream="orders", value=b"%d" % number), timeout=TIMEOUT)
            read.append(next(messages).value)
    assert read == [b"%d" % number for number in range(6)]
