"""All kinds of calls with grpcio and purerpc clients: responses, errors and deadlines."""

import logging
import math

import grpc
import purerpc
import pytest
import trio
import trio.testing
from hyperframe.frame import DataFrame, RstStreamFrame, WindowUpdateFrame
from rpc_support import Api, RawApi, RawClient, grpcio, length_prefixed, serve, uses_purerpc
from waiting import TIMEOUT, spin_until

from liftbridge.net.rpc import (
    EncodedGrpcMessages,
    HealthServicer,
    RpcLimits,
    RpcServer,
    StatusCode,
    raw_requests,
    rpc_error,
)
from liftbridge.proto import api_grpc, api_pb2, health_pb2
from liftbridge.protocol.reasons import Reason


@pytest.fixture
async def api(nursery):
    api = Api()
    api.server, api.port = await serve(nursery, api)
    return api


@pytest.fixture
async def client(api):
    async with grpcio(api.port) as client:
        yield client


async def test_unary_call_returns_its_response(client):
    assert await client.publish() == api_pb2.PublishResponse(correlationId="c")


async def test_server_streaming_call_returns_all_messages(client):
    stream = client.method("Subscribe")(api_pb2.SubscribeRequest(stream="few"))
    messages = await trio.to_thread.run_sync(lambda: list(stream))
    assert [message.offset for message in messages] == [0, 1, 2, 3, 4]


async def test_bidirectional_call_answers_each_request(client):
    requests = [api_pb2.PublishRequest(stream="echo", correlationId=str(number)) for number in range(100)]
    stream = client.method("PublishAsync")(iter(requests))
    responses = await trio.to_thread.run_sync(lambda: list(stream))
    assert [response.correlationId for response in responses] == [str(number) for number in range(100)]


async def test_prebuilt_frames_deliver_every_message(client):
    stream = client.method("Subscribe")(api_pb2.SubscribeRequest(stream="frames"))
    sizes = await trio.to_thread.run_sync(lambda: [len(message.value) for message in stream])
    assert sizes == [1000] * 10_000


async def test_raw_requests_arrive_in_batches(nursery):
    api = RawApi()
    _, port = await serve(nursery, api)
    requests = [api_pb2.PublishRequest(value=b"z" * size) for size in range(2000)]
    async with grpcio(port) as client:
        stream = client.channel.stream_stream("/proto.API/PublishAsync")
        call = stream(iter([request.SerializeToString() for request in requests]))
        responses = await trio.to_thread.run_sync(lambda: list(call))
    assert [api_pb2.PublishRequest.FromString(response) for response in responses] == requests
    assert len(api.batches) < 2000
    assert sum(api.batches) == len(length_prefixed(*(request.SerializeToString() for request in requests)))


class CoroutineApi(api_grpc.APIServicer):
    """Receives and sends in two tasks."""

    async def PublishAsync(self, input_messages, request):
        ids, seen = trio.open_memory_channel(1)

        async def answer():
            async for correlation_id in seen:
                await request.send(api_pb2.PublishResponse(correlationId=correlation_id))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(answer)
            async with ids:
                async for message in input_messages:
                    await ids.send(message.correlationId)


async def test_coroutine_handler_can_send_responses(nursery):
    _, port = await serve(nursery, CoroutineApi())
    requests = [api_pb2.PublishRequest(correlationId=str(number)) for number in range(100)]
    async with grpcio(port) as client:
        stream = client.method("PublishAsync")(iter(requests))
        responses = await trio.to_thread.run_sync(lambda: list(stream))
    assert [response.correlationId for response in responses] == [str(number) for number in range(100)]


class FailsWhenCancelled(api_grpc.APIServicer):
    """One task fails in the moment when the other is cancelled."""

    def __init__(self):
        self.begun = trio.Event()

    async def PublishAsync(self, input_messages, request):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
            try:
                self.begun.set()
                await trio.sleep_forever()
            finally:
                raise rpc_error(Reason.UNAVAILABLE, "call again")


async def test_status_at_the_end_of_a_connection_is_no_defect(nursery, caplog):
    api = FailsWhenCancelled()
    server, port = await serve(nursery, api)
    client = await RawClient.connect(port)
    await client.call("PublishAsync", b"")
    await api.begun.wait()
    await client.stream.aclose()
    while server.connections:
        await trio.testing.wait_all_tasks_blocked()
    assert [record.message for record in caplog.records if record.levelno >= logging.ERROR] == []


@uses_purerpc
async def test_purerpc_client_publishes_and_subscribes(api):
    async with purerpc.insecure_channel("127.0.0.1", api.port) as channel:
        stub = api_grpc.APIStub(channel)
        response = await stub.Publish(api_pb2.PublishRequest(stream="echo", correlationId="p"))
        assert response.correlationId == "p"
        offsets = [message.offset async for message in stub.Subscribe(api_pb2.SubscribeRequest(stream="few"))]
        assert offsets == [0, 1, 2, 3, 4]


class TrailingApi(api_grpc.APIServicer):
    """Answers with as many bytes as asked, and metadata behind them."""

    async def Publish(self, input_message, request):
        request.trailing = (("first", "1"), ("second", "two words"))
        return api_pb2.PublishResponse(correlationId="x" * int(input_message.stream))


@pytest.mark.parametrize("size", [0, 300_000], ids=["in one piece", "larger than the window"])
async def test_trailing_metadata_reaches_the_client(nursery, size):
    _, port = await serve(nursery, TrailingApi())
    async with grpcio(port) as client:
        method = client.method("Publish")
        for _ in range(2):
            response, call = await trio.to_thread.run_sync(
                method.with_call, api_pb2.PublishRequest(stream=str(size))
            )
            assert len(response.correlationId) == size
            assert call.code() is grpc.StatusCode.OK
            assert list(call.trailing_metadata()) == [("first", "1"), ("second", "two words")]


async def test_handler_error_reaches_the_client(client):
    error = await client.publish("refuse")
    assert error.code() is grpc.StatusCode.FAILED_PRECONDITION
    assert error.details() == "not the leader: ask ünother 100% broker\n"


async def test_handler_error_inside_a_nursery_reaches_the_client(client):
    error = await client.publish("group")
    assert (error.code(), error.details()) == (grpc.StatusCode.NOT_FOUND, "in a nursery")


@pytest.mark.contains_failures
async def test_unexpected_error_of_a_handler_is_logged_but_not_sent(client, caplog):
    with caplog.at_level(logging.ERROR, "liftbridge.rpc"):
        error = await client.publish("defect")
    assert (error.code(), error.details()) == (
        grpc.StatusCode.INTERNAL,
        "/proto.API/Publish failed: KeyError",
    )
    assert "a secret of the server" in caplog.text
    assert "Traceback" in caplog.text
    assert await client.publish() == api_pb2.PublishResponse(correlationId="c")


async def test_method_without_implementation_is_unimplemented(client):
    error = await client.unary("DeleteStream", api_pb2.DeleteStreamRequest())
    assert error.code() is grpc.StatusCode.UNIMPLEMENTED


@pytest.mark.parametrize("path", ["/proto.API/Nothing", "/nobody.Knows/Publish", "/", "/a/b/c"])
async def test_unknown_method_is_unimplemented(client, path):
    call = client.channel.unary_unary(path)
    with pytest.raises(grpc.RpcError) as raised:
        await trio.to_thread.run_sync(call, b"")
    assert raised.value.code() is grpc.StatusCode.UNIMPLEMENTED
    assert path in raised.value.details()


async def test_request_with_invalid_protobuf_is_refused(client):
    call = client.channel.unary_unary("/proto.API/Publish")
    with pytest.raises(grpc.RpcError) as raised:
        await trio.to_thread.run_sync(call, b"\xff\xff\xff")
    assert raised.value.code() is grpc.StatusCode.INTERNAL
    assert "is not a proto.PublishRequest" in raised.value.details()
    assert await client.publish() == api_pb2.PublishResponse(correlationId="c")


async def test_oversized_request_is_refused(api):
    async with grpcio(api.port, options=[("grpc.max_send_message_length", -1)]) as client:
        error = await client.unary("Publish", api_pb2.PublishRequest(value=bytes(5 << 20)))
        assert error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert "the limit is 4194304" in error.details()
        fits = api_pb2.PublishRequest(value=bytes((4 << 20) - 100), correlationId="big")
        assert (await client.unary("Publish", fits)).correlationId == "big"


@pytest.mark.parametrize(("method", "status"), [("PublishAsync", "8"), ("Unknown", "12")])
async def test_rest_of_a_refused_request_can_be_sent(api, connect, method, status):
    """A proxy that has to wait for the call's window would block the other calls of its client."""
    size = 5 << 20
    client = await connect(api.port)
    head = client.headers(f"/proto.API/{method}")
    await client.send(head, DataFrame(head.stream_id, b"\0" + size.to_bytes(4, "big")))
    assert (await client.trailers(head.stream_id))["grpc-status"] == status

    def granted(stream_id):
        updates = [each for each in client.frames if isinstance(each, WindowUpdateFrame)]
        return sum(each.window_increment for each in updates if each.stream_id == stream_id)

    assert granted(head.stream_id) >= size
    chunk = bytes(16_384)
    for sent in range(len(chunk), size + 1, len(chunk)):
        while granted(0) < sent:
            await client.until(lambda frame: isinstance(frame, WindowUpdateFrame))
        await client.send(DataFrame(head.stream_id, chunk))
    assert (await client.trailers(await client.call("Publish", b"")))["grpc-status"] == "0"
    assert not any(isinstance(frame, RstStreamFrame) for frame in client.frames)


async def test_gzip_is_accepted_and_deflate_is_not(client):
    request = api_pb2.PublishRequest(value=bytes(1000), correlationId="c" * 1000)
    for timeout in (50, 60, 70):  # later calls get their headers from a cache
        response = await client.unary("Publish", request, compression=grpc.Compression.Gzip, timeout=timeout)
        assert response.correlationId == request.correlationId
    error = await client.unary("Publish", request, compression=grpc.Compression.Deflate)
    assert error.code() is grpc.StatusCode.UNIMPLEMENTED
    assert "use gzip" in error.details()


async def test_expired_deadline_cancels_the_handler(client, api, nursery, mock_clock):
    async def expire():
        await spin_until(lambda: api.state.contexts)
        mock_clock.jump(TIMEOUT + 1)

    nursery.start_soon(expire)
    error = await client.publish("sleep", timeout=TIMEOUT)
    assert error.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    assert "did not end before its deadline" in error.details()  # the server has ended it, not grpcio
    await api.state.until(lambda state: state.ended)
    assert api.state.ended == ["Publish cancelled"]


async def test_call_context_has_deadline_metadata_and_peer(client, api):
    before = trio.current_time()
    await client.publish(timeout=60, metadata=[("name", "value"), ("raw-bin", b"\x00\xff")])
    await client.publish()
    with_deadline, without = api.state.contexts
    assert with_deadline.has_deadline
    # grpcio rounds the remaining time up to three digits, so a call that starts at once has 60.1 s.
    assert before + 50 < with_deadline.deadline <= trio.current_time() + 60.1
    assert ("name", "value") in with_deadline.metadata
    assert ("raw-bin", b"\x00\xff") in with_deadline.metadata
    assert with_deadline.method == "/proto.API/Publish"
    assert with_deadline.peer.startswith("ipv4:127.0.0.1:")
    assert with_deadline.peer_certificate is None
    assert not without.has_deadline
    assert without.deadline == math.inf


async def test_thousand_concurrent_calls_share_one_connection(api, connect):
    client = await connect(api.port)
    request = api_pb2.PublishRequest(stream="wait").SerializeToString()
    ids = [await client.call("Publish", request) for _ in range(1000)]
    await api.state.until(lambda state: state.running == 1000)
    api.state.release.set()
    ended = {
        (await client.until(lambda frame: "END_STREAM" in frame.flags)).stream_id for _ in range(len(ids))
    }
    assert ended == set(ids)


HEALTH = "/grpc.health.v1.Health/"
KNOWN = health_pb2.HealthCheckResponse


def health_method(client, name, kind):
    return getattr(client.channel, kind)(
        HEALTH + name,
        request_serializer=health_pb2.HealthCheckRequest.SerializeToString,
        response_deserializer=health_pb2.HealthCheckResponse.FromString,
    )


@pytest.mark.parametrize("service", ["", "proto.API"])
@pytest.mark.parametrize(("serving", "status"), [(True, KNOWN.SERVING), (False, KNOWN.NOT_SERVING)])
async def test_health_check_returns_the_serving_status(nursery, service, serving, status):
    _, port = await serve(nursery, HealthServicer(lambda: serving))
    async with grpcio(port) as client:
        check = health_method(client, "Check", "unary_unary")
        response = await trio.to_thread.run_sync(check, health_pb2.HealthCheckRequest(service=service))
    assert response.status == status


async def test_health_check_of_an_unknown_service_is_not_found(nursery):
    _, port = await serve(nursery, HealthServicer())
    async with grpcio(port) as client:
        check = health_method(client, "Check", "unary_unary")
        with pytest.raises(grpc.RpcError) as raised:
            await trio.to_thread.run_sync(check, health_pb2.HealthCheckRequest(service="other"))
    assert raised.value.code() is grpc.StatusCode.NOT_FOUND


async def test_health_watch_reports_each_change(nursery):
    statuses = [True]
    health = HealthServicer(lambda: statuses[-1])
    _, port = await serve(nursery, health)
    async with grpcio(port) as client:
        watch = health_method(client, "Watch", "unary_stream")
        known = watch(health_pb2.HealthCheckRequest(service="proto.API"))
        seen = []
        for serving in (False, True, True):
            seen.append((await trio.to_thread.run_sync(next, known)).status)
            statuses.append(serving)
            health.notify()
        known.cancel()
        unknown = watch(health_pb2.HealthCheckRequest(service="other"))
        answer = await trio.to_thread.run_sync(next, unknown)
        unknown.cancel()
    assert seen == [KNOWN.SERVING, KNOWN.NOT_SERVING, KNOWN.SERVING]
    assert answer.status == KNOWN.SERVICE_UNKNOWN


def test_every_code_except_ok_is_a_reason():
    for code in set(StatusCode) - {StatusCode.OK}:
        assert rpc_error(Reason[code.name], "text").status.status_code is code


async def test_invalid_services_are_rejected():
    with pytest.raises(ValueError, match=r"proto\.API"):
        RpcServer([Api(), Api()])

    class Wrong(api_grpc.APIServicer):
        @raw_requests
        async def Publish(self, input_message):
            return EncodedGrpcMessages(b"")

    with pytest.raises(TypeError, match="raw_requests"):
        RpcServer([Wrong()])


@pytest.mark.parametrize("wrong", [{"max_resets": 0}, {"stream_window": 1}, {"max_frame_size": 100}])
def test_invalid_limits_are_rejected(wrong):
    with pytest.raises(ValueError, match=next(iter(wrong))):
        RpcLimits(**wrong)
