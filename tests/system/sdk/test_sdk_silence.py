"""What the libraries do after a server has read their requests and never responded."""

import queue
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace

import grpc
import pytest
from calls import create
from sdk_drivers import PATIENCE, Drivers, built_languages, stored, violations
from sdk_pipelines import CLIENT, Relays, Together

from liftbridge.proto import api_pb2

RESEND_BYTES = 64 << 10


@contextmanager
def silent_server():
    """Run a server that only collects requests. Like a proxy before a frozen server, it answers pings."""
    found = SimpleNamespace(joins=[], publish_calls=[])

    def collect(requests, context, into):
        ended = threading.Event()
        if context.add_callback(ended.set):
            for request in requests:
                into.append(request)
            ended.wait()
        yield from ()

    def publish(requests, context):
        found.publish_calls.append(received := [])
        return collect(requests, context, received)

    handlers = {
        "Consume": grpc.stream_stream_rpc_method_handler(
            lambda requests, context: collect(requests, context, found.joins),
            api_pb2.ConsumeRequest.FromString,
        ),
        "PublishBatches": grpc.stream_stream_rpc_method_handler(
            publish, api_pb2.PublishBatchRequest.FromString
        ),
    }
    with ThreadPoolExecutor(4) as threads:
        server = grpc.server(threads, [grpc.method_handlers_generic_handler("proto.API", handlers)])
        found.grpc_port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            yield found
        finally:
            server.stop(None).wait()


class Ignored(Drivers):
    """A producer and a member with a fixed id. Each has a relay, which leads to a silent server at first."""

    def begin(self, server, api):
        self.silent, self.stream = self.enter_context(silent_server()), create(api)
        self.common["stream"] = self.stream
        self.relays = [self.enter_context(Relays([server])) for _ in range(2)]
        for relay in self.relays:
            relay.routes[server] = self.silent
        self.producer = self.start("produce", servers=self.relays[0].addresses[0])
        self.member = self.start("consume", servers=self.relays[1].addresses[0], group=self.stream, id="pod")
        self.producer.send(40, padding=10_000)
        self.member.wait(lambda: self.silent.joins)
        self.relays[1].open_all()

    def resend(self, server):
        """Small requests cross a slow link in time, so the producer need not wait longer for a server."""
        calls = self.silent.publish_calls
        self.producer.wait(lambda: len(calls) > 1 and len(calls[1]) > 3)
        resent = [each for each in calls[1] if each.age]
        assert resent
        assert max(each.ByteSize() for each in resent) <= RESEND_BYTES
        self.relays[0].open_all()
        self.relays[0].reset(server.server_id, CLIENT)

    def finish(self, api):
        self.producer.close()
        assert not self.producer.failed()
        assert violations(self.producer, stored(api, self.stream)) == {}
        self.member.wait(lambda: len(self.member.got()) >= 40)
        for join in self.silent.joins:
            self.replay(api, join)

    def replay(self, api, join):
        """Act as the server that continues. The call ends when the member has taken its id back."""
        requests = queue.SimpleQueue()
        self.callback(requests.put, None)
        requests.put(join)
        with pytest.raises(grpc.RpcError) as replaced:
            list(api.Consume(iter(requests.get, None), timeout=PATIENCE))
        assert replaced.value.code() is grpc.StatusCode.ABORTED

    def duplicate(self, server):
        """No abandoned call is left to explain a second replacement."""
        self.start("consume", servers=server.address, group=self.stream, id="pod")
        assert self.member.wait_exit() == (1, "error MEMBER_REPLACED permanent")


@pytest.fixture(name="after_silence", scope="module")
def _after_silence(languages, server, api, tmp_path_factory):
    directory = tmp_path_factory.mktemp("silence")
    with Together(languages, lambda each: Ignored(each, directory)) as together:
        together.each(Ignored.begin, server, api)
        together.each(Ignored.resend, server)
        together.each(Ignored.finish, api)
        together.each(Ignored.duplicate, server)
    return together


@built_languages  # Python asks for metadata first, and tests/client/connections has its silent servers
def test_producer_resends_small_requests_and_a_member_survives_only_its_own_late_join(
    language, after_silence
):
    after_silence.report(language)
