"""The publish call that has a task."""

import gc
import weakref
from types import SimpleNamespace

from liftbridge.broker.publishing.calls import TaskCall
from liftbridge.native._wire import AckRouter, MetadataUnconfirmed, PublishCallKind, RouteTable, SendBuffer
from liftbridge.net.sockets import ReadCycle
from liftbridge.proto import api_pb2
from liftbridge.protocol.grpc_messages import message_frame

REQUEST = message_frame(api_pb2.PublishRequest(stream="missing").SerializeToString())


def open_call() -> TaskCall:
    """Return a call on a server that has no streams, and whose metadata may be stale."""
    router, routes, upstream = AckRouter(b"acks"), RouteTable(), SendBuffer(ReadCycle())
    routes.may_be_stale = True
    publisher = SimpleNamespace(
        router=router, open=lambda owner, kind: router.open(owner, routes, upstream, kind)
    )
    return TaskCall(publisher, PublishCallKind.STREAM_CALL)


def test_confirmed_metadata_counts_only_for_the_requests_that_had_arrived():
    pipeline = open_call().pipeline
    assert pipeline.feed(2 * REQUEST) == 0
    assert isinstance(pipeline.wait, MetadataUnconfirmed)
    pipeline.wait.resume()
    assert pipeline.feed(2 * REQUEST) == 2 * len(REQUEST)

    assert pipeline.feed(REQUEST) == 0
    assert isinstance(pipeline.wait, MetadataUnconfirmed)


def test_a_failed_wait_refuses_only_its_own_request():
    pipeline = open_call().pipeline
    pipeline.feed(2 * REQUEST)
    pipeline.wait.fail("PUBLISH_AGAIN", "there is no controller")

    assert pipeline.feed(2 * REQUEST) == len(REQUEST)
    assert b"there is no controller" in pipeline.responses.take_answers()
    assert isinstance(pipeline.wait, MetadataUnconfirmed)


def test_a_call_that_is_closed_while_it_waits_is_freed_without_the_garbage_collector():
    call = open_call()
    call.pipeline.feed(REQUEST)
    assert call.pipeline.wait is not None
    call.close()

    reference = weakref.ref(call)
    gc.disable()
    try:
        del call
        assert reference() is None
    finally:
        gc.enable()
