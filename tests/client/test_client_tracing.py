"""Traces through streams, in the in-memory exporter of OpenTelemetry's SDK."""

from __future__ import annotations

import asyncio
import gc
import re
from pathlib import Path

import anyio
import pytest
from calls import NatsClient, create, fresh, publish, publish_many, read_all, until
from client_support import both_backends, run
from forked_programs import UNLOAD_CLIENT, program
from harness import Server
from opentelemetry import baggage, context, propagate, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor, SpanExporter
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
from queue_support import filled

import liftbridge.client as lc
from liftbridge.client import sync
from liftbridge.client._tracing import spans

pytestmark = pytest.mark.quick

FOREIGN = 0x0AF7651916CD43DD8448EB211C80319C
TRACEPARENT = f"00-{FOREIGN:032x}-b7ad6b7169203331-01"


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("tracing"), {"cursors.stream.partitions": 1}) as server:
        yield server


@pytest.fixture(scope="module")
def stubs(shared):
    return shared.api()


@pytest.fixture(scope="module")
def client(shared):
    """It is connected before the program sets its provider."""
    with sync.connect(shared.address) as connected:
        yield connected


class Traces:
    """The provider of one test, and its ended spans."""

    def __init__(self):
        self.exporter, self.provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.span = self.provider.get_tracer("program").start_as_current_span

    def named(self, name):
        return [each for each in self.exporter.get_finished_spans() if each.name == name]

    def path_to(self, name):
        """The only span of a name and its ancestors, the root first."""
        by_id = {each.context.span_id: each for each in self.exporter.get_finished_spans()}
        (span,) = self.named(name)
        path = [span]
        while path[0].parent is not None:
            path.insert(0, by_id[path[0].parent.span_id])
        return path


@pytest.fixture
def traces(monkeypatch, caplog):
    found = Traces()
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", found.provider)  # the API can set it only once
    yield found
    assert not trace.get_current_span().get_span_context().is_valid, "a span has stayed current"
    assert not [each for each in caplog.get_records("call") if each.name.startswith("opentelemetry")]


def check_pipeline(traces, orders, invoices):
    path = traces.path_to("print")
    assert [(each.name, each.kind) for each in path] == [
        ("checkout", SpanKind.INTERNAL),
        (f"send {orders}", SpanKind.PRODUCER),
        (f"process {orders}", SpanKind.CONSUMER),
        (f"send {invoices}", SpanKind.PRODUCER),
        (f"process {invoices}", SpanKind.CONSUMER),
        ("print", SpanKind.INTERNAL),
    ]
    assert len(traces.exporter.get_finished_spans()) == len(path)
    assert len({each.context.trace_id for each in path}) == 1
    for sent, processed in (path[1:3], path[3:5]):
        assert [link.context.span_id for link in processed.links] == [sent.context.span_id]
    common = {
        "messaging.system": "liftbridge",
        "messaging.destination.name": orders,
        "messaging.destination.partition.id": "1",
        "messaging.liftbridge.offset": 0,
        "messaging.message.id": "order-7",
    }
    assert dict(path[1].attributes) == common | {
        f"messaging.operation.{each}": "send" for each in ("name", "type")
    }
    assert dict(path[2].attributes) == common | {
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.consumer.group.name": f"billing-{orders}",
        "messaging.client.id": "a",
    }


@both_backends
def test_one_trace_leads_from_a_publisher_through_a_group_to_a_second_stream(shared, stubs, traces, backend):
    orders, invoices = create(stubs, partitions=2), create(stubs)

    async def scenario():
        async with lc.connect(shared.address) as client:
            with traces.span("checkout"):
                async with client.publisher(orders) as publisher:
                    await publisher.send(b"order", partition=1, headers={"Nats-Msg-Id": b"order-7"})
            async with client.consumer(
                f"billing-{orders}", "a", streams=[orders], start="earliest"
            ) as member:
                async for order in member:
                    await client.publish(invoices, b"invoice", headers=order.headers)
                    break
            async with client.subscribe(
                invoices, all_partitions=True, start="earliest", stop="latest"
            ) as messages:
                async for _ in messages:
                    with traces.span("print"):
                        pass
            assert not trace.get_current_span().get_span_context().is_valid

    run(backend, scenario)
    check_pipeline(traces, orders, invoices)


def test_sync_client_makes_the_same_trace(client, stubs, traces):
    orders, invoices = create(stubs, partitions=2), create(stubs)
    with traces.span("checkout"):
        client.publish(stream=orders, value=b"order", partition=1, headers={"Nats-Msg-Id": b"order-7"})
    with (
        client.publisher(invoices) as publisher,
        client.consumer(f"billing-{orders}", "a", streams=[orders], start="earliest") as member,
    ):
        for _ in member:
            publisher.send_batch([b"invoice"])
            break
    with client.subscribe(invoices, start="earliest", stop="latest") as messages:
        for _ in messages:
            with traces.span("print"):
                pass
    check_pipeline(traces, orders, invoices)


def test_append_is_one_span_whose_context_every_message_carries(client, traces):
    client.create_stream(name := fresh(), keyed=True)
    client.append(name, b"k", [b"a", lc.Event(b"b", {"own": b"1"})], after=None)
    with pytest.raises(lc.ConflictError):
        client.append(name, b"k", [b"c"], after=None)
    stored, refused = traces.named(f"send {name}")
    assert (stored.attributes["messaging.liftbridge.offset"], refused.attributes["error.type"]) == (
        1,
        "ConflictError",
    )
    carried = [each.headers["traceparent"].decode().split("-")[2] for each in client.history(name, b"k")]
    assert carried == [f"{stored.context.span_id:016x}"] * 2


def test_failures_are_in_their_spans(shared, client, stubs, traces):
    name = create(stubs)
    publish(stubs, name)
    client.set_readonly(name)

    async def scenario():
        async with lc.connect(shared.address) as other:
            for block in (
                other.subscribe(name, all_partitions=True, start="earliest"),
                other.consumer(name, streams=[name], start="earliest"),
            ):
                with pytest.raises(KeyError):
                    async with block as messages:
                        await anext(messages)
                        raise KeyError

    run("asyncio", scenario)
    for block in (
        client.subscribe(name, start="earliest"),
        client.consumer(name, streams=[name], start="earliest"),
    ):
        with pytest.raises(KeyError), block as messages:
            next(messages)
            raise KeyError
    with pytest.raises(lc.PartitionReadonlyError):
        client.publish(name, b"")
    with pytest.raises(lc.PartitionReadonlyError), client.publisher(name) as publisher:
        publisher.send(b"")
    with pytest.raises(TypeError, match="header 'a'"), client.publisher(name) as publisher:
        publisher.send(b"", headers={"a": "text"})
    found = traces.exporter.get_finished_spans()
    expected = ["KeyError"] * 4 + ["PartitionReadonlyError"] * 2 + ["TypeError"]
    assert [each.attributes["error.type"] for each in found] == expected
    assert {each.status.status_code for each in found} == {StatusCode.ERROR}


def test_trace_of_a_plain_nats_publisher_is_continued(shared, client, stubs, traces):
    name = create(stubs)
    with client.subscribe(name) as messages, NatsClient(shared.nats_url) as nats, traces.span("worker"):
        nats.publish(name, b"x", headers={"Traceparent": TRACEPARENT, "baggage": "tenant=7"})
        nats.publish(name, b"y")
        next(messages)
        assert (trace.get_current_span().context.trace_id, baggage.get_all()) == (FOREIGN, {"tenant": "7"})
        next(messages)
        assert not baggage.get_all()
    (worker,), (first, second) = traces.named("worker"), traces.named(f"process {name}")
    assert [link.context.trace_id for link in first.links] == [FOREIGN, worker.context.trace_id]
    assert (second.parent, list(second.links)) == (worker.context, [])


def test_context_that_the_caller_gives_stays(client, stubs, traces):
    name, headers = create(stubs), {"traceparent": TRACEPARENT.encode()}
    with traces.span("relay"):
        client.publish(name, b"", headers=headers)
    client.publish_to_subject(name, b"", headers=headers)
    assert [each.headers["traceparent"] for each in read_all(stubs, name)] == [TRACEPARENT.encode()] * 2
    (relayed,), (alone,) = traces.named(f"send {name}"), traces.named("send")
    assert (relayed.kind, relayed.links[0].context.trace_id) == (SpanKind.CLIENT, FOREIGN)
    assert alone.context.trace_id == FOREIGN


def test_header_of_the_same_trace_is_replaced_in_a_copy(client, stubs, traces):
    name = create(stubs)
    with traces.span("program") as span:
        headers = {
            "Traceparent": TRACEPARENT.replace(f"{FOREIGN:032x}", f"{span.context.trace_id:032x}").encode()
        }
        client.publish(name, b"", headers=headers)
    assert list(headers) == ["Traceparent"]
    assert set(read_all(stubs, name)[0].headers) == {"traceparent", "subject", "reply"}


def test_broken_headers_stop_no_reader(client, stubs, traces, monkeypatch):
    class Fragile(TraceContextTextMapPropagator):
        def extract(self, carrier, *args, **kwargs):
            int(carrier.get("sampled", "1"))
            return super().extract(carrier, *args, **kwargs)

    monkeypatch.setattr(propagate, "_HTTP_TEXT_FORMAT", Fragile())
    name = create(stubs)
    for headers in ({"traceparent": b"\xff\x00"}, {"traceparent": b""}, {"sampled": b"yes"}):
        publish(stubs, name, headers=headers)
    with client.subscribe(name, start="earliest", stop="latest") as messages:
        assert len(list(messages)) == 3
    assert [each.parent for each in traces.named(f"process {name}")] == [None] * 3


@pytest.mark.parametrize("method", ["batch", "progress"])
def test_batch_has_links_and_its_messages_can_be_continued(shared, client, stubs, traces, method):
    name = create(stubs)
    client.publish(name, b"", key=b"k")

    async def scenario():
        async with (
            lc.connect(shared.address) as other,
            other.subscribe(name, start=0, keys=[b"k"]) as messages,
        ):
            await getattr(messages, method)()

    run("trio", scenario)
    with client.subscribe(name, start=0) as messages:
        found = getattr(messages, method)()
    with sync.process_span(getattr(found, "messages", found)[0]), traces.span("work"):
        pass
    sent, _, _ = traces.path_to("work")
    assert [
        (each.attributes["messaging.batch.message_count"], each.links[0].context.span_id)
        for each in traces.named(f"receive {name}")
    ] == [(1, sent.context.span_id)] * 2


def test_readers_that_take_turns_mix_no_traces_and_keep_no_spans(client, stubs, traces):
    name = create(stubs)
    publish_many(stubs, name, [b""] * 50)
    with client.subscribe(name, start=0) as one, client.subscribe(name, start=0) as two:
        for _ in range(50):
            next(one), next(two)
        gc.collect()
        assert sum(isinstance(each, spans._ProcessingTraceSpan) for each in gc.get_objects()) < 10
    assert [each.parent for each in traces.named(f"process {name}")] == [None] * 100
    assert not context.get_current()


def test_messages_may_be_asked_for_by_other_tasks(shared, stubs, traces):
    name = create(stubs)
    publish_many(stubs, name, [b""] * 2)

    async def scenario():
        async with lc.connect(shared.address) as client, client.subscribe(name, start=0) as messages:
            for _ in range(2):
                await asyncio.ensure_future(anext(messages))

    run("asyncio", scenario)
    assert len(traces.named(f"process {name}")) == 2


class EnoughError(SystemExit):
    """Ends a worker from its handler."""


@pytest.mark.parametrize("kind", ["trio", "asyncio", "main thread", "threads"])
def test_each_delivery_of_a_job_continues_its_trace(shared, client, stubs, traces, kind):
    name = create(stubs)
    client.publish(name, b"job")
    settings = {"group": "g", "retry_delay": 0.001, "concurrency": 1 if kind == "main thread" else 2}

    def handler(job):
        with traces.span(f"try {job.delivery}"):
            pass
        raise KeyError if job.delivery == 1 else EnoughError

    async def scenario():
        async with lc.connect(shared.address) as other:
            with pytest.raises(EnoughError):
                await other.work(name, handler, **settings)

    if kind in ("trio", "asyncio"):
        run(kind, scenario)
    else:
        with pytest.raises(EnoughError):
            client.work(name, handler, **settings)
    (sent, first, _), (again, second, _) = traces.path_to("try 1"), traces.path_to("try 2")
    assert (sent, first.name, first.attributes["error.type"]) == (again, f"process {name}", "KeyError")
    assert first.attributes["messaging.liftbridge.result"] == "retry"
    assert [each.attributes["messaging.liftbridge.delivery"] for each in (first, second)] == [1, 2]


@both_backends
def test_span_of_a_job_goes_with_it_to_another_task(shared, client, stubs, traces, backend):
    name = create(stubs)
    for value in (b"one", b"two", b"left"):
        client.publish(name, value)

    async def handle(job, all_taken):
        await all_taken.wait()
        with traces.span(job.value.decode()):
            pass
        await job.done()

    async def scenario():
        all_taken = anyio.Event()
        async with lc.connect(shared.address) as other:
            async with other.queue(name, group="g") as jobs, anyio.create_task_group() as tasks:
                for _ in range(2):
                    tasks.start_soon(handle, await anext(jobs), all_taken)
                await anext(jobs)
                assert not traces.named(f"process {name}")
                all_taken.set()
            assert not context.get_current()

    run(backend, scenario)
    for offset, value in enumerate(("one", "two")):
        _, processed, _ = traces.path_to(value)
        assert processed.attributes["messaging.liftbridge.offset"] == offset
        assert processed.attributes["messaging.liftbridge.result"] == "done"
    assert len(traces.named(f"process {name}")) == 3


def test_dead_letter_keeps_the_trace(client, stubs, traces):
    name = create(stubs)
    client.publish(name, b"job")
    with client.queue(name, group="g") as jobs:
        next(jobs).reject("never")
    until(lambda: client.cluster.queues(name)[0].dead_letters)
    with client.subscribe(f"{name}.dead", start=0) as letters:
        next(letters)
    assert traces.path_to(f"process {name}.dead")[0].name == f"send {name}"
    assert traces.named(f"process {name}")[0].attributes["messaging.liftbridge.result"] == "reject"


def test_option_switches_it_off(shared, stubs, traces):
    name = create(stubs)
    with sync.connect(shared.address, options=sync.Options(tracing=False)) as client:
        client.publish(name, b"")
        with client.subscribe(name, start=0) as messages:
            assert set(next(messages).headers) == {"subject", "reply"}
    assert not traces.exporter.get_finished_spans()


def test_documented_program_prints_one_trace(shared):
    page = (Path(__file__).parents[2] / "docs" / "guides" / "tracing.md").read_text(encoding="utf-8")
    (code,) = re.findall(r"^```python\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    with program("-c", code.replace("127.0.0.1:9292", shared.address)) as running:
        status, printed, _ = running.finish()
    assert status == 0
    names = re.findall(r'"name": "(.*)"', printed)
    assert names == ["send orders", "checkout", "send invoices", "process orders"]
    assert len(set(re.findall(r'"trace_id": "(.*)"', printed))) == 1


PROGRAM = """
import sys
{setup}
from liftbridge.client import sync
before = {{name for name in sys.modules if name.startswith("opentelemetry")}}
with sync.connect(sys.argv[1]) as client:
    client.publish(sys.argv[2], b"")
    with client.publisher(sys.argv[2]) as publisher:
        publisher.send(b"")
    with client.subscribe(sys.argv[2], start=0, stop=1) as messages:
        for message in messages:
            with sync.process_span(message):
                assert set(message.headers) == {{"subject", "reply"}}, message
assert before == {{name for name in sys.modules if name.startswith("opentelemetry")}}
assert "liftbridge.client._tracing.spans" not in sys.modules
print(bool(before))
"""


@pytest.mark.parametrize(
    "setup",
    [
        "",
        "from opentelemetry import trace",
        "from opentelemetry import trace; from opentelemetry.sdk.trace import TracerProvider\n"
        "trace.set_tracer_provider(TracerProvider())",
    ],
    ids=["not imported", "only the API", "SDK disabled"],
)
def test_program_that_does_not_trace_imports_and_sends_nothing(shared, stubs, setup):
    words = "-c", UNLOAD_CLIENT + PROGRAM.format(setup=setup), shared.address, create(stubs)
    with program(*words, environment={"OTEL_SDK_DISABLED": "true"}) as running:
        done = running.finish()
    assert done.out == f"{bool(setup)}\n"


def test_exporter_that_uses_the_client_makes_no_spans(client, traces):
    name = filled(client)

    class ToStream(SpanExporter):
        def export(self, spans):
            client.publish(name, b"published")
            publisher.send(b"sent").result()
            with client.subscribe(name, start="earliest") as messages:
                stored.extend([next(messages), *messages.batch()])
            with client.queue(name, group="g") as jobs:
                next(jobs).done()

    stored = []
    with client.publisher(name) as publisher:  # opened outside of the export
        traces.provider.add_span_processor(SimpleSpanProcessor(ToStream()))
        with traces.span("checkout"):
            pass
    assert [each.name for each in traces.exporter.get_finished_spans()] == ["checkout"]
    assert [(each.value, "traceparent" in each.headers) for each in stored] == [
        (b"published", False),
        (b"sent", False),
    ]
