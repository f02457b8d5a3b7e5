"""Start, TLS, keepalive and shutdown of the gRPC server."""

import ssl

import grpc
import pytest
import trio
import trio.testing
import trustme
from hyperframe.frame import DataFrame, GoAwayFrame, HeadersFrame, PingFrame, SettingsFrame, WindowUpdateFrame
from rpc_support import PREFACE, Api, RawClient, grpcio, serve

from liftbridge.net.rpc import HealthServicer, RpcLimits, RpcServer
from liftbridge.proto import api_pb2


@pytest.fixture
async def api(nursery):
    api = Api()
    api.server, api.port = await serve(nursery, api)
    return api


SUBSCRIBE_IDLE = api_pb2.SubscribeRequest(stream="idle").SerializeToString()


async def announcement(client) -> bytes:
    """Read the GOAWAY that excludes no call, and return the payload of the PING that follows it."""
    goaway = await client.goaway()
    assert (goaway.error_code, goaway.last_stream_id) == (0, 2**31 - 1)
    return (await client.until(lambda frame: isinstance(frame, PingFrame))).opaque_data


async def test_calls_that_cross_the_goaway_get_a_status(api, connect, mock_clock):
    client = await connect(api.port)
    assert await client.alive()
    async with trio.open_nursery() as ending:
        ending.start_soon(api.server.shutdown, 60)
        ping = await announcement(client)
        assert await client.alive()
        subscription = await client.call("Subscribe", SUBSCRIBE_IDLE)
        assert (await client.trailers(subscription))["grpc-status"] == "14"
        await client.send(PingFrame(0, opaque_data=ping, flags=["ACK"]))
        assert (await client.goaway()).last_stream_id == subscription
        assert await client.read() is None
        await client.stream.aclose()


async def test_final_goaway_does_not_wait_long_for_a_silent_client(api, connect, autojump_clock):
    client = await connect(api.port)
    assert await client.alive()
    async with trio.open_nursery() as ending:
        ending.start_soon(api.server.shutdown, 60)
        await announcement(client)
        with trio.fail_after(1):
            assert (await client.goaway()).last_stream_id == 1
        await client.stream.aclose()


async def test_subscription_that_crosses_the_goaway_of_an_idle_connection_continues(
    nursery, connect, autojump_clock
):
    _, port = await serve(nursery, Api(), limits=RpcLimits(idle_timeout=20))
    client = await connect(port)
    await announcement(client)
    subscription = await client.call("Subscribe", SUBSCRIBE_IDLE)
    assert (await client.goaway()).last_stream_id == subscription
    await client.ping()
    assert [frame.type for frame in client.frames if frame.stream_id] == [HeadersFrame.type, DataFrame.type]


async def test_shutdown_ends_streams_and_lets_unary_calls_end(nursery, api, connect, mock_clock):
    client = await connect(api.port)
    subscription = await client.call("Subscribe", SUBSCRIBE_IDLE)
    publish = await client.call("Publish", api_pb2.PublishRequest(stream="wait").SerializeToString())
    await api.state.until(lambda state: state.running == 2)
    async with trio.open_nursery() as ending:
        ending.start_soon(api.server.shutdown, 60)
        ping = await announcement(client)
        trailers = await client.trailers(subscription)
        assert trailers["grpc-status"] == "14"
        await client.send(PingFrame(0, opaque_data=ping, flags=["ACK"]))
        goaway = await client.goaway()
        assert (goaway.error_code, goaway.last_stream_id) == (0, publish)
        late = await client.call("Publish", b"")
        assert await client.reset(late) == 7
        with pytest.raises(OSError, match="all attempts to connect"):
            await trio.open_tcp_stream("127.0.0.1", api.port)
        api.state.release.set()
        assert (await client.trailers(publish))["grpc-status"] == "0"
        assert await client.read() is None
        await client.stream.aclose()
    assert api.server.connections == 0


async def test_shutdown_cancels_calls_after_its_timeout(api, connect, autojump_clock):
    client = await connect(api.port)
    publish = await client.call("Publish", api_pb2.PublishRequest(stream="sleep").SerializeToString())
    await api.state.until(lambda state: state.running == 1)
    before = trio.current_time()
    await api.server.shutdown(30)
    assert trio.current_time() - before <= 33
    assert (await client.trailers(publish))["grpc-status"] == "14"
    assert api.state.ended == ["Publish cancelled"]


async def test_shutdown_does_not_wait_for_a_client_that_never_reads(api, connect, autojump_clock):
    client = await connect(api.port, settings={4: (1 << 31) - 1}, window=1 << 30)
    await client.call("Subscribe", api_pb2.SubscribeRequest(stream="flood frames").SerializeToString())
    await api.state.until(lambda state: state.running == 1)
    await api.server.shutdown(1)
    assert api.state.ended == ["Subscribe cancelled"]
    assert api.server.connections == 0


async def test_message_interrupted_by_shutdown_is_unavailable_in_grpcio(api):
    """A status after half a message would be INTERNAL, so the server resets the stream."""
    async with grpcio(api.port) as client:
        stream = client.method("Subscribe")(api_pb2.SubscribeRequest(stream="flood frames"))
        await trio.to_thread.run_sync(next, stream)

        def drain():
            try:
                for _ in stream:
                    pass
            except grpc.RpcError as error:
                return error.code()

        async with trio.open_nursery() as ending:
            ending.start_soon(api.server.shutdown, 5)
            assert await trio.to_thread.run_sync(drain) is grpc.StatusCode.UNAVAILABLE
            client.channel.close()


async def test_subscription_ended_by_shutdown_is_unavailable_in_grpcio(api):
    async with grpcio(api.port) as client:
        stream = client.method("Subscribe")(api_pb2.SubscribeRequest(stream="idle"))
        await trio.to_thread.run_sync(next, stream)
        async with trio.open_nursery() as ending:
            ending.start_soon(api.server.shutdown, 5)
            with pytest.raises(grpc.RpcError) as raised:
                await trio.to_thread.run_sync(next, stream)
            client.channel.close()
        assert raised.value.code() is grpc.StatusCode.UNAVAILABLE
        assert "shutting down" in raised.value.details()


async def test_shutdown_can_be_repeated_or_precede_serve(nursery):
    server = RpcServer([Api()])
    await server.shutdown(1)
    server, _ = await serve(nursery, Api())
    await server.shutdown(1)
    await server.shutdown(1)


async def test_service_added_after_start_is_served(nursery, connect):
    """Until then, calls get UNAVAILABLE. Existing connections can use the new service."""
    api = Api()
    server = RpcServer([HealthServicer()], starting=True)
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    await nursery.start(server.serve, [listener])
    client = await connect(listener.socket.getsockname()[1])
    early = await client.trailers(await client.call("Subscribe", SUBSCRIBE_IDLE))
    assert early["grpc-status"] == "14"
    assert "is starting" in early["grpc-message"]
    assert early["liftbridge-not-run"] == "1"
    server.add([api])
    publish = await client.call("Publish", api_pb2.PublishRequest(stream="wait").SerializeToString())
    await api.state.until(lambda state: state.running == 1)
    api.state.release.set()
    assert (await client.trailers(publish))["grpc-status"] == "0"
    late = await client.trailers(await client.call("FetchCursor", b""))
    assert late["grpc-status"] == "12"
    with pytest.raises(ValueError, match="given twice"):
        server.add([api])


async def test_cancelling_serve_ends_everything(connect):
    api = Api()
    async with trio.open_nursery() as nursery:
        _, port = await serve(nursery, api)
        client = await connect(port)
        await client.call("Subscribe", SUBSCRIBE_IDLE)
        await api.state.until(lambda state: state.running == 1)
        nursery.cancel_scope.cancel()
    assert api.state.ended == ["Subscribe cancelled"]


async def test_client_goaway_keeps_running_calls(api, connect):
    client = await connect(api.port)
    publish = await client.call("Publish", api_pb2.PublishRequest(stream="wait").SerializeToString())
    await client.send(GoAwayFrame(0, last_stream_id=0))
    await api.state.until(lambda state: state.running == 1)
    api.state.release.set()
    assert (await client.trailers(publish))["grpc-status"] == "0"


async def test_idle_subscription_outlives_keepalive(api, autojump_clock):
    """The client only answers PINGs for hours."""
    client = await RawClient.connect(api.port)
    await client.call("Subscribe", SUBSCRIBE_IDLE)
    await api.state.until(lambda state: state.running == 1)
    for _ in range(100):
        ping = await client.until(lambda frame: isinstance(frame, PingFrame))
        await client.send(PingFrame(0, opaque_data=ping.opaque_data, flags=["ACK"]))
    assert trio.current_time() > 100 * 59
    assert api.state.running == 1
    await client.stream.aclose()


async def test_connection_without_ping_replies_is_closed(api, connect, autojump_clock):
    client = await connect(api.port)
    await client.call("Subscribe", SUBSCRIBE_IDLE)
    await api.state.until(lambda state: state.ended)
    assert api.state.ended == ["Subscribe cancelled"]
    assert trio.current_time() < 200


@pytest.mark.parametrize("sent", [b"", PREFACE[:10], PREFACE])
async def test_connection_without_preface_is_dropped(api, autojump_clock, sent):
    async with await trio.open_tcp_stream("127.0.0.1", api.port) as stream:
        await stream.send_all(sent)
        while await stream.receive_some():
            pass
        assert trio.current_time() < 30


CA = trustme.CA()
SERVER_CERTIFICATE = CA.issue_cert("127.0.0.1", "localhost")
CLIENT_CERTIFICATE = CA.issue_cert("client@example.org", common_name="ingest-1")


def tls_context(verify: ssl.VerifyMode = ssl.CERT_NONE) -> ssl.SSLContext:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    SERVER_CERTIFICATE.configure_cert(context)
    CA.configure_trust(context)
    context.verify_mode = verify
    return context


def root() -> bytes:
    return CA.cert_pem.bytes()


async def test_calls_work_over_tls(nursery):
    api = Api()
    _, port = await serve(nursery, api, ssl_context=tls_context())
    async with grpcio(port, grpc.ssl_channel_credentials(root())) as client:
        assert (await client.publish()).correlationId == "c"
        stream = client.method("Subscribe")(api_pb2.SubscribeRequest(stream="frames"))
        assert await trio.to_thread.run_sync(lambda: len(list(stream))) == 10_000
    assert api.state.contexts[0].peer_certificate is None


async def test_client_certificate_reaches_the_handler(nursery):
    api = Api()
    _, port = await serve(nursery, api, ssl_context=tls_context(ssl.CERT_REQUIRED))
    credentials = grpc.ssl_channel_credentials(
        root(),
        CLIENT_CERTIFICATE.private_key_pem.bytes(),
        b"".join(pem.bytes() for pem in CLIENT_CERTIFICATE.cert_chain_pems),
    )
    async with grpcio(port, credentials) as client:
        assert (await client.publish()).correlationId == "c"
    subject = dict(pair[0] for pair in api.state.contexts[0].peer_certificate["subject"])
    assert subject["commonName"] == "ingest-1"


async def test_connection_without_client_certificate_is_refused(nursery):
    api = Api()
    _, port = await serve(nursery, api, ssl_context=tls_context(ssl.CERT_REQUIRED))
    async with grpcio(port, grpc.ssl_channel_credentials(root())) as client:
        error = await client.publish(timeout=10)
    assert error.code() is grpc.StatusCode.UNAVAILABLE
    assert api.state.contexts == []


async def test_port_scan_is_not_logged_as_tls_failure(nursery, caplog):
    server, port = await serve(nursery, Api(), ssl_context=tls_context())
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_eof()
        assert await stream.receive_some() == b""
    assert server.tls_refused == 0 and not caplog.records


async def test_connection_without_tls_handshake_is_closed(nursery, autojump_clock):
    _, port = await serve(nursery, Api(), ssl_context=tls_context())
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        while await stream.receive_some():
            pass
        assert trio.current_time() < 30


async def test_plaintext_on_a_tls_port_is_refused(nursery):
    _, port = await serve(nursery, Api(), ssl_context=tls_context())
    async with await trio.open_tcp_stream("127.0.0.1", port) as stream:
        await stream.send_all(PREFACE)
        try:
            while await stream.receive_some():
                pass
        except trio.BrokenResourceError:
            pass
    async with grpcio(port, grpc.ssl_channel_credentials(root())) as client:
        assert (await client.publish()).correlationId == "c"


async def test_subscription_over_tls_ends_at_shutdown(nursery):
    api = Api()
    server, port = await serve(nursery, api, ssl_context=tls_context())
    async with grpcio(port, grpc.ssl_channel_credentials(root())) as client:
        stream = client.method("Subscribe")(api_pb2.SubscribeRequest(stream="idle"))
        await trio.to_thread.run_sync(next, stream)
        async with trio.open_nursery() as ending:
            ending.start_soon(server.shutdown, 5)
            with pytest.raises(grpc.RpcError) as raised:
                await trio.to_thread.run_sync(next, stream)
            client.channel.close()
    assert raised.value.code() is grpc.StatusCode.UNAVAILABLE


async def tls_client(port):
    """Return a client with large windows, so that only its socket limits what the server sends."""
    context = ssl.create_default_context()
    CA.configure_trust(context)
    client = RawClient(await trio.open_ssl_over_tcp_stream("127.0.0.1", port, ssl_context=context))
    settings = SettingsFrame(0, settings={SettingsFrame.INITIAL_WINDOW_SIZE: 1 << 30})
    await client.send(settings, WindowUpdateFrame(0, window_increment=1 << 30), preface=PREFACE)
    await client.ping()
    return client


async def test_tls_client_that_stops_reading_delays_nobody(nursery):
    server, port = await serve(nursery, Api(), ssl_context=tls_context())
    stalled, other = await tls_client(port), await tls_client(port)
    await stalled.call("Subscribe", api_pb2.SubscribeRequest(stream="flood frames").SerializeToString())
    while server.bytes_unsent < RpcLimits().write_buffer // 2:
        await other.ping()
    for _ in range(20):
        assert await other.alive()
    assert server.bytes_unsent < 2 * RpcLimits().write_buffer
    await stalled.ping()  # the response is behind what its socket holds, and all of that is intact
    for client in (stalled, other):
        await trio.aclose_forcefully(client.stream)


async def test_half_a_tls_record_delays_nobody(nursery):
    _, port = await serve(nursery, Api(), ssl_context=tls_context())
    slow, other = await tls_client(port), await tls_client(port)
    tcp = slow.stream.transport_stream
    slow.stream.transport_stream = recorder = trio.testing.MemorySendStream()
    await slow.send(PingFrame(0, opaque_data=b"in parts"))
    slow.stream.transport_stream, record = tcp, recorder.get_data_nowait()
    for part in (record[:3], record[3:20], record[20:]):  # it is cut in its header and in its body
        assert await other.alive()
        await tcp.send_all(part)
    await slow.until(lambda frame: isinstance(frame, PingFrame) and frame.opaque_data == b"in parts")
    for client in (slow, other):
        await trio.aclose_forcefully(client.stream)


async def test_limits_apply_to_tls(nursery, autojump_clock):
    limits = RpcLimits(handshake_timeout=1, preface_timeout=1)
    _, port = await serve(nursery, Api(), limits=limits, ssl_context=tls_context())
    context = ssl.create_default_context()
    CA.configure_trust(context)
    context.set_alpn_protocols(["h2"])
    tcp = await trio.open_tcp_stream("127.0.0.1", port)
    async with trio.SSLStream(tcp, context, server_hostname="127.0.0.1", https_compatible=True) as stream:
        await stream.do_handshake()
        assert stream.selected_alpn_protocol() == "h2"
        while await stream.receive_some():
            pass


@pytest.mark.parametrize(("increment", "error"), [(0, 1), ((1 << 31) - 1, 3), (1 << 31, 1)])
async def test_control_frames_after_a_response_are_still_checked(api, connect, increment, error):
    """The C core handles the first ones, because grpc-go sends them for each response."""
    client = await connect(api.port)
    assert await client.alive()
    await client.ping(b"a\0b\0c\0d\0")
    await client.stream.send_all(b"\0\0\4\x08\0\0\0\0\0" + increment.to_bytes(4, "big"))
    assert (await client.goaway()).error_code == error
