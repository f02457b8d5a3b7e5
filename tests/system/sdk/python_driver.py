"""The driver of the Python client, as sdk_drivers.py describes it. It calls only the client's public API."""

import asyncio
import inspect
import sys
import tempfile
from collections import defaultdict
from contextlib import nullcontext, suppress
from datetime import timedelta
from pathlib import Path

import liftbridge.client as lc
from liftbridge.protocol.client_variables import DEFAULT_SERVER
from liftbridge.protocol.reasons import classify

MODE, *WORDS = sys.argv[1:]
GIVEN = defaultdict(str, (word.split("=", 1) for word in WORDS))
STREAM = GIVEN["stream"]


class HandlerError(Exception):
    pass


def say(*words):
    print(*(each.decode() if isinstance(each, bytes) else each for each in words), flush=True)


def number(name):
    return int(GIVEN[name] or 0)


def seconds(name):
    return number(name) / 1000


def position(text):
    if text.startswith("time:"):
        return lc.Timestamp(int(text.removeprefix("time:")))
    return int(text) if text.isdigit() else text


def word(message):
    return message.value.partition(b" ")[0].decode()


def describe(error):
    print(repr(error), file=sys.stderr)
    if isinstance(error, lc.UnknownOutcomeError):  # in Python, its reason is the cause
        return "OUTCOME_UNKNOWN", "wait"
    if isinstance(error, lc.RpcError):
        return error.reason, classify(error.reason, error.code.name).value
    return {HandlerError: "HANDLER", ValueError: "INVALID_ARGUMENT"}[type(error)], "permanent"


async def lines():
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
    )
    async for line in reader:
        yield line.decode().split()


async def until_end_of_input(work, on_line=None):
    """Run a coroutine until it ends, or cancel it at the end of the input."""

    async def read():
        async for line in lines():
            on_line(*line)
        working.cancel()

    working, reading = asyncio.ensure_future(work), asyncio.ensure_future(read())
    with suppress(asyncio.CancelledError):
        await working
    reading.cancel()


class Tracing:
    """An OpenTelemetry propagator that carries a plain text, so that the tests can choose the header."""

    fields = frozenset(["traceparent"])

    def __init__(self):
        from opentelemetry import context, propagate, trace
        from opentelemetry.sdk.trace import TracerProvider

        self._context = context
        trace.set_tracer_provider(TracerProvider())
        propagate.set_global_textmap(self)

    def inject(self, carrier, context=None, **_):
        carrier["traceparent"] = self._context.get_value("text", context)

    def extract(self, carrier, context=None, **_):
        return self._context.set_value("text", carrier.get("traceparent"), context)

    def begin(self, text):
        self._context.attach(self._context.set_value("text", text))

    def show(self):
        say("trace", self._context.get_value("text"))


TRACING = Tracing() if number("hooks") else None


def connect():
    options = {"compression": "gzip" if number("compression") else "none"}
    if timeout := seconds("timeout_ms"):
        options |= {"retry_timeout": timeout, "ack_timeout": timeout}
    else:  # the other libraries keep trying for at least this long, and the tests assert no times
        options |= {"timeout": 60, "retry_timeout": 120}
    if number("hooks"):
        options |= {
            "on_published": lambda _, count, size, took, error: say_hook("published", count, error),
            "on_handled": lambda _, partition, count, took, error: say_hook("handled", count, error),
            "on_retry": lambda what, error: say("hook retry"),
        }
    files = {"ca": GIVEN["ca"], "certificate": GIVEN["cert"] or None, "key": GIVEN["key"] or None}
    return lc.connect(
        *GIVEN["servers"].split(),
        tls=lc.tls_context(**files) if GIVEN["ca"] else None,
        token=Path(GIVEN["tokenfile"]).read_text if GIVEN["tokenfile"] else None,
        options=lc.Options(**options),
    )


def say_hook(event, count, error):
    say("hook", event, count, "ok" if error is None else "error")


async def produce(client):
    async def report(value, future):
        try:
            ack = await future
        except lc.RpcError as error:
            say("failed", value, *describe(error))
        else:
            say("acked", value, ack.partition, ack.offset)

    settings = {"max_bytes": number("buffer")} if number("buffer") else {}
    if number("spread"):
        settings["partitioner"] = lc.RoundRobin(keyless_only=True)
    reports = []
    async with client.publisher(STREAM, **settings) as publisher:
        async for key, value, *padding in lines():
            headers = {"value": value.encode()}
            if delay := seconds("job_delay_ms"):
                headers = lc.delayed(timedelta(seconds=delay), headers)
            if TRACING:
                TRACING.begin(f"00-{value}")
            padded = " ".join([value, *("x" * int(size) for size in padding)]).encode()
            try:
                future = await publisher.send(
                    padded, key=None if key == "-" else key.encode(), headers=headers
                )
            except lc.RpcError as error:
                say("failed", value, *describe(error))
            else:
                reports.append(asyncio.ensure_future(report(value, future)))
        await asyncio.gather(*reports)


async def show(message):
    if delay := seconds("delay_ms"):
        await asyncio.sleep(delay)
    if word(message) == GIVEN["fail"]:
        raise HandlerError
    if number("streams"):
        say("from", message.stream, message.partition, message.offset, word(message))
    else:
        header = message.headers.get("value", "-")
        say("got", message.partition, message.offset, message.key or "-", word(message), header)


async def subscribe(client):
    async def read():
        partition = None if GIVEN["partition"] == "all" else number("partition")
        start, stop = (
            position(GIVEN["start"] or "earliest"),
            position(GIVEN["stop"]) if GIVEN["stop"] else None,
        )
        async with client.subscribe(STREAM, partition, start=start, stop=stop) as messages:
            async for message in messages:
                await show(message)

    await until_end_of_input(read())


class Member:
    """With a concurrency, each partition has a chain of tasks, and each task commits its own messages."""

    def __init__(self):
        self.is_concurrent = number("concurrency") > 1
        self.newest_tasks = {}
        self.unblocked = asyncio.Event()

    async def run(self, client):
        async with client.consumer(
            GIVEN["group"],
            GIVEN["id"] or None,
            streams=[STREAM],
            start=position(GIVEN["start"] or "earliest"),
            auto_checkpoint=not self.is_concurrent,
            on_assign=self.on_assign,
            on_revoke=lambda *key: self.on_release("revoked", key),
            on_lost=lambda *key: self.on_release("lost", key),
        ) as self.consumer:
            obeying = asyncio.ensure_future(self.obey())
            while not obeying.done():
                if not (batch := await self.consumer.batch(timeout=0.1)):
                    continue
                if self.is_concurrent:
                    self.distribute(batch)
                else:
                    await self.handle(batch)
            await asyncio.gather(obeying, *self.newest_tasks.values())
            await self.consumer.checkpoint()  # leaving the block does not count the last batch as handled

    async def obey(self):
        async for verb, *partition in lines():
            if verb == "unblock":
                self.unblocked.set()
            else:
                getattr(self.consumer, verb)(STREAM, int(*partition))
                say(f"{verb}d", *partition)

    def on_assign(self, stream, partition):
        say("assigned", stream, partition)
        return number("from") if GIVEN["from"] else None

    async def on_release(self, event, key):
        if key in self.newest_tasks:
            await self.newest_tasks.pop(key)
        say(event, *key)

    def distribute(self, batch):
        async def handle_after(previous, messages):
            if previous is not None:
                await previous
            await self.handle(messages)
            with suppress(lc.RpcError):  # the partition is lost, and its next owner repeats the messages
                await self.consumer.checkpoint(messages[-1])

        parts = defaultdict(list)
        for message in batch:
            parts[message.stream, message.partition].append(message)
        for key, messages in parts.items():
            self.newest_tasks[key] = asyncio.ensure_future(handle_after(self.newest_tasks.get(key), messages))

    async def handle(self, batch):
        if TRACING:
            with lc.process_span(batch[0]):
                TRACING.show()
        for message in batch:
            if str(message.partition) == GIVEN["block"] and not self.unblocked.is_set():
                say("blocked", message.partition)
                await self.unblocked.wait()
            await show(message)
            if number("commit_each"):
                try:
                    await self.consumer.checkpoint(message)
                except lc.RpcError:
                    say("uncommitted", message.partition, message.offset)
                else:
                    say("committed", message.partition, message.offset)


async def consume(client):
    await Member().run(client)


async def work(client):
    async def handle(job):
        if TRACING:
            TRACING.show()
        await asyncio.sleep(seconds("delay_ms"))
        value = word(job)
        if value == GIVEN["reject"]:
            say("raised", value)
            await job.reject()
        elif value == GIVEN["fail_always"] or (value == GIVEN["fail"] and GIVEN.pop("fail")):
            say("raised", value)
            raise HandlerError
        else:
            say("did", job.partition, job.offset, value)

    working = client.work(
        STREAM,
        handle,
        group=GIVEN["group"],
        concurrency=number("concurrency") or 1,
        max_deliver=number("max_deliveries") or None,
        retry_delay=seconds("retry_delay_ms") or None,
        ordered=bool(number("ordered")),
    )
    await until_end_of_input(working)


async def keyed(client):
    async for verb, name, *rest in lines():
        key = name.encode()
        if verb == "latest":
            newest = await client.latest(STREAM, key=key)
            say("latest", *((newest.offset, newest.value) if newest else ["none"]))
        elif verb == "history":
            say("history", *(each.value for each in await client.history(STREAM, key)))
        else:
            after = int(rest[0]) if rest[0].isdigit() else {"any": lc.ANY_OFFSET, "none": None}[rest[0]]
            try:
                ack = await client.append(STREAM, key, [each.encode() for each in rest[1:]], after=after)
            except lc.ConflictError as error:
                say("conflict", -1 if error.actual_offset is None else error.actual_offset)
            except lc.RpcError as error:
                say("failed -", *describe(error))
            else:
                say("appended", ack.offset)


async def create(client):
    await client.create_stream(
        STREAM,
        partitions=number("partitions"),
        retention_max_age=timedelta(milliseconds=number("retention_ms")),
        retention_max_bytes=number("retention_bytes"),
        compact_enabled=bool(number("compact")),
    )


async def defaults(_):
    def default(method, name):
        return inspect.signature(method).parameters[name].default

    found = {
        "address": DEFAULT_SERVER,
        "delivery_timeout_ms": round(lc.Options().publisher_retry_timeout * 1000),
        "append_timeout_ms": round(lc.Options().retry_timeout * 1000),
        "buffer_bytes": default(lc.Client.publisher, "max_bytes"),
        "compression": int(lc.Options().compression != "none"),
        "spread": int(default(lc.Client.publisher, "partitioner") is not None),
        "subscription_start": default(lc.Client.subscribe, "start"),
        "group_start": default(lc.Client.consumer, "start"),
        "member_timeout_ms": round(default(lc.Client.consumer, "handover_timeout") * 1000),
        "member_concurrency": 1,  # a program has one loop, unless it starts tasks
        "worker_concurrency": default(lc.Client.work, "concurrency"),
    }
    for name, value in found.items():
        say("default", name, value)


async def helper(_):
    from liftbridge.testing import Server

    with Server(Path(tempfile.mkdtemp())) as server:
        say("server", server.address)
        sys.stdin.read()


async def main():
    try:
        async with nullcontext() if MODE in ("defaults", "helper") else connect() as client:
            await globals()[MODE](client)
    except (lc.RpcError, HandlerError, ValueError) as error:
        say("error", *describe(error))
        return 1
    say("closed")
    return 0


sys.exit(asyncio.run(main()))
