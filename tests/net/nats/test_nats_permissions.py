"""A server continues when its NATS user loses and regains permissions, and says why a publish is refused."""

import re

import grpc
import pytest
from calls import NatsClient
from harness import Nats, Server
from queue_calls import problems
from servers import until

from liftbridge.proto import api_pb2

SECONDS = 30


def denied(*subjects, action="subscribe"):
    """The configuration of a NATS server whose user may not subscribe to these subjects."""
    deny = ", ".join(f'"{subject}"' for subject in subjects)
    permissions = f"{{ {action}: {{ deny: [{deny}] }} }}"
    return f"authorization {{ users: [{{ user: u, password: p, permissions: {permissions} }}] }}"


def server_on(tmp_path, nats):
    config = {"nats.servers": [nats.url], "nats.user": "u", "nats.password": "p"}
    return Server(tmp_path / "server", config, embedded=False)


def publish(api, value):
    request = api_pb2.PublishRequest(stream="orders", value=value, ackPolicy=api_pb2.LEADER)
    return api.Publish(request, timeout=SECONDS).ack.offset


@pytest.mark.parametrize(
    ("subject", "needed"),
    [("shop.orders", r"'shop\.orders'"), ("*.ack.>", r"\.ack\.\w+\.\*\.\*'")],
    ids=["of-a-partition", "of-acks"],
)
def test_publishing_continues_when_its_permission_returns(tmp_path, subject, needed):
    with Nats(tmp_path / "nats", denied("x")) as nats, server_on(tmp_path, nats) as server:
        api = server.api()
        api.CreateStream(api_pb2.CreateStreamRequest(name="orders", subject="shop.orders"), timeout=SECONDS)
        assert publish(api, b"before") == 0
        nats.reload(denied(subject))
        server.wait_log("NATS does not deliver")
        nats.reload(denied("x"))
        # The acks of internal streams have another subscription, which NATS may accept one round earlier.
        until(lambda: re.search(f"NATS delivers again: .*{needed}", server.log), describe=lambda: server.log)
        assert publish(api, b"after") == 1


@pytest.mark.slow
def test_missing_discovery_permission_does_not_stop_the_server(tmp_path):
    with Nats(tmp_path / "nats", denied("*.servers.ask")) as nats, server_on(tmp_path, nats) as server:
        server.wait_log("servers.ask': Permissions Violation")
        assert server.stop() == 0


def outcome(call, request):
    """The status and the text of a call that fails."""
    with pytest.raises(grpc.RpcError) as failure:
        call(request, timeout=SECONDS)
    return failure.value.code(), failure.value.details()


def create_in_group(api, name, subject):
    """Create a stream in a load-balance group, so that its messages pass through NATS."""
    api.CreateStream(api_pb2.CreateStreamRequest(name=name, subject=subject, group="g"), timeout=SECONDS)


def test_refused_publish_fails_with_the_cause(tmp_path):
    with (
        Nats(tmp_path / "nats", denied("shop.*", action="publish")) as nats,
        server_on(tmp_path, nats) as server,
    ):
        api = server.api()
        for name, subject in (("orders", "shop.orders"), ("works", "works")):
            create_in_group(api, name, subject)
        cause = (
            "NATS does not permit this server to publish to 'shop.orders'; let its NATS user publish there"
        )
        assert outcome(api.Publish, api_pb2.PublishRequest(stream="orders")) == (
            grpc.StatusCode.UNKNOWN,
            cause,
        )
        to_subject = api_pb2.PublishToSubjectRequest(subject="shop.orders")
        for inbox in ("", "inbox"):
            to_subject.ackInbox = inbox
            code, text = outcome(api.PublishToSubject, to_subject)
            assert (code, text) == (
                grpc.StatusCode.UNKNOWN,
                f"{cause}; the message may have been stored or not",
            )
        requests = [
            api_pb2.PublishRequest(stream=name, correlationId=name) for name in ("works", "orders", "works")
        ]
        answers = list(api.PublishAsync(iter(requests), timeout=SECONDS))
        assert sorted((each.correlationId, each.asyncError.message) for each in answers) == [
            ("orders", cause),
            ("works", ""),
            ("works", ""),
        ]
        nats.reload(denied("x"))
        until(lambda: publish(api, b"after") == 0)


def test_first_message_above_a_lowered_limit_is_refused_with_the_cause(tmp_path):
    with Nats(tmp_path / "nats") as nats:
        with Server(tmp_path / "server", {"nats.servers": [nats.url]}, embedded=False) as server:
            api = server.api()
            create_in_group(api, "orders", "orders")
            nats.reload("max_payload: 8192")
            request = api_pb2.PublishRequest(stream="orders", value=b"x" * 9000)
            code, text = outcome(api.Publish, request)
            assert code == grpc.StatusCode.UNKNOWN
            assert "8192" in text and "max_payload" in text
            assert publish(api, b"after") == 0


def test_refused_copies_are_reported_and_wait_for_the_permission(tmp_path):
    with (
        Nats(tmp_path / "nats", denied("shop.*", action="publish")) as nats,
        server_on(tmp_path, nats) as server,
        NatsClient(nats.url, user="u", password="p") as subscriber,
    ):
        api = server.api()
        api.CreateStream(api_pb2.CreateStreamRequest(name="orders", subject="shop.orders"), timeout=SECONDS)
        arrived = subscriber.subscribe("shop.orders")
        values = [b"first", b"second"]
        assert [publish(api, value) for value in values] == [0, 1]
        until(lambda: "publish copies to 'shop.orders'" in problems(api, "nats_refused"))
        nats.reload(denied("x"))
        assert [
            api_pb2.Message.FromString(arrived.get(timeout=SECONDS).data[8:]).value for _ in values
        ] == values
        until(lambda: not problems(api, "nats_refused"))


def test_copy_above_a_lowered_limit_is_reported_as_lost(tmp_path):
    with (
        Nats(tmp_path / "nats") as nats,
        Server(tmp_path / "server", {"nats.servers": [nats.url]}, embedded=False) as server,
        NatsClient(nats.url) as subscriber,
    ):
        api = server.api()
        api.CreateStream(api_pb2.CreateStreamRequest(name="orders", subject="orders"), timeout=SECONDS)
        arrived = subscriber.subscribe("orders")
        nats.reload("max_payload: 8192")
        assert [publish(api, value) for value in (b"x" * 9000, b"after")] == [0, 1]
        assert api_pb2.Message.FromString(arrived.get(timeout=SECONDS).data[8:]).value == b"after"
        until(lambda: re.search("offset 0 to 0: .*max_payload", problems(api, "nats_copies_lost")))
