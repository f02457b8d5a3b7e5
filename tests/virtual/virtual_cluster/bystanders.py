"""Producers on stubs whose work does not depend on a failing server, and the checks of what they see.

The `victim` is the server that gets the fault. The streams are named after where their replicas are:
`everywhere` has a majority on healthy servers, `elsewhere` has none on the victim, and `there` has only that
one. All messages are valid, and all tokens are renewed before they expire.

* Requests that do not depend on the victim keep their latency (`check_latency`).
* No message gets a permanent refusal, also in a stream that was created a moment ago through another server.
* A numbered message is stored once, in the order of its key.
"""

from __future__ import annotations

import itertools
import math
import time
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import trio
from chaos.stub_producers import RESPONSE_SECONDS

from liftbridge.admin.token_updates import change_token_file
from liftbridge.client import LiftbridgeError, Move
from liftbridge.proto import api_pb2
from liftbridge.protocol import token_file
from liftbridge.util.exception_groups import leaves
from virtual_cluster.balancer import open_balanced_call
from virtual_cluster.cluster import Cluster
from virtual_cluster.steps import until, wait_healthy
from virtual_cluster.world import world

MODEL = """
[request_definition]
r = sub, obj, act
[policy_definition]
p = sub, obj, act
[policy_effect]
e = some(where (p.eft == allow))
[matchers]
m = r.sub == p.sub && keyMatch(r.obj, p.obj) && keyMatch(r.act, p.act)
"""
TOKEN_SECONDS = 9  # between the expiry of one token and that of the next
TOKEN_COUNT = 30
KEYS = [b"key %d" % number for number in range(12)]
# This list does not come from the product's table, which it checks.
TEMPORARY = {"PUBLISH_AGAIN", "OUTCOME_UNKNOWN", "UNKNOWN", "INTERNAL", "NATS_UNAVAILABLE", "UNAUTHENTICATED"}


class Tokens:
    """A token that lasts, and a series of expiring ones. All are in the servers' file from the start."""

    def __init__(self) -> None:
        directory = Path("authz")
        directory.mkdir()
        (directory / "model").write_text(MODEL)
        (directory / "policy").write_text("p, shop, *, *\n")
        lasting, self.lasting = token_file.with_token("shop", token_file.NEVER)
        self._expiring = [
            token_file.with_token("shop", int(time.time()) + TOKEN_SECONDS * number)
            for number in range(1, TOKEN_COUNT)
        ]
        change_token_file(directory / "tokens", lambda _: (lasting, *(entry for entry, _ in self._expiring)))
        self.settings = {
            f"tls.client.authz.{name}": directory / name for name in ("model", "policy", "tokens")
        }
        self.settings["tls.client.authz.enabled"] = True
        self.settings["clustering.secret"] = "a secret that only these servers share"

    def renewed(self) -> str:
        fresh = (token for entry, token in self._expiring if entry.expires > time.time() + TOKEN_SECONDS / 2)
        return next(fresh, self.lasting)


@dataclass
class Request:
    stream: str
    number: int
    messages: list[dict[str, bytes]]
    sent_at: float
    answered_at: float = math.inf


class Producer:
    """Sends a batch to each of `streams` per `interval` in one call to `server`, or to any server.

    With numbers it follows the guide: when the call ends, it resends what is unanswered.
    """

    def __init__(self, bystanders, name, streams, server=None, *, interval=0.2, numbered=True, expires=False):
        self.name = name
        self.requests: list[Request] = []
        self.id = world.choices.randrange(1, 1 << 64) if numbered else 0
        self.unanswered: dict[str, Request] = {}
        self._bystanders = bystanders
        self._streams = streams
        self._server = server
        self._interval = interval
        self._expires = expires
        self._numbers = dict.fromkeys(streams, 0)

    async def run(self) -> None:
        bystanders = self._bystanders
        while True:
            token = bystanders.tokens.renewed() if self._expires else bystanders.tokens.lasting
            try:
                async with (
                    open_balanced_call(bystanders.cluster, server=self._server, token=token) as call,
                    trio.open_nursery() as tasks,
                ):
                    tasks.start_soon(self._send_requests, call)
                    while True:
                        self._record(await call.receive())
            except Exception as error:
                if not all(isinstance(each, ConnectionError) for each in leaves(error)):
                    raise
                world.log(f"the call of {self.name} has ended: {leaves(error)[0]}")
            if not self.id:
                self.unanswered.clear()
            await trio.sleep(0.05)

    async def _send_requests(self, call) -> None:
        for request in list(self.unanswered.values()):
            await self._send(call, request, age=1 + int(1000 * (world.now() - request.sent_at)))
        while not self._bystanders.is_finishing:
            for stream in self._streams:
                if sum(each.stream == stream for each in self.unanswered.values()) < 20:
                    await self._send(call, self._new_request(stream))
            await trio.sleep(self._interval)

    def _new_request(self, stream: str) -> Request:
        first = self._numbers[stream]
        keys = world.choices.choices(KEYS, k=3)
        messages = [
            {"key": key, "value": f"{self.name} {number}".encode()} for number, key in enumerate(keys, first)
        ]
        self._numbers[stream] += len(messages)
        self.requests.append(request := Request(stream, first, messages, world.now()))
        self.unanswered[f"{stream} {first}"] = request
        return request

    async def _send(self, call, request: Request, age: int = 0) -> None:
        await call.send(
            stream=request.stream,
            partition=api_pb2.PublishRequest.PARTITION_BY_KEY,
            ackPolicy=api_pb2.ALL,
            correlationId=f"{request.stream} {request.number}",
            messages=request.messages,
            **({"producer": self.id, "number": request.number, "age": age} if self.id else {}),
        )

    def _record(self, response) -> None:
        request = self.unanswered.pop(response.correlationId)
        request.answered_at = world.now()
        self._bystanders.check_response(self.name, response, () if self.id else TEMPORARY)


class Bystanders:
    """Call `start`, cause a fault, and call `check_latency` and `finish`."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.tokens = Tokens()
        self.findings: list[str] = []
        self.is_finishing = False
        self.producers: dict[str, Producer] = {}
        cluster.token = self.tokens.lasting

    async def start(self, victim: str, *, grows: bool = False) -> None:
        healthy = self.cluster.others(victim)
        layouts = {"everywhere": (victim, *healthy[:2]), "elsewhere": tuple(healthy[:2]), "there": (victim,)}
        for stream, replicas in layouts.items():
            await self._create(stream, replicas, grows=grows)
        first, second = world.choices.sample(healthy, 2)
        for producer in (
            Producer(self, "everywhere", ["everywhere"], first),
            Producer(self, "elsewhere", ["elsewhere"], first),
            Producer(self, "shared", ["there", "elsewhere"], second, interval=0.3),
            Producer(self, "expiring", ["everywhere"], interval=0.5, expires=True),
            Producer(self, "unnumbered", ["everywhere"], interval=0.5, numbered=False, expires=True),
        ):
            self.producers[producer.name] = producer
            self.cluster.tasks.start_soon(producer.run)
        self.cluster.tasks.start_soon(self._use_new_streams, healthy, victim)

    async def _create(self, stream: str, replicas: tuple[str, ...], *, grows: bool) -> None:
        """Create a stream whose partitions have their leaders on each of `replicas` in turn."""
        count = len(replicas)
        orders = [replicas[first:] + replicas[:first] for first in range(count)] * 2

        async def has_settled() -> bool:
            partitions = (await client.stream(stream)).partitions.values()
            return [(each.leader, {*each.isr}) for each in partitions] == [(o[0], {*o}) for o in orders]

        async with self.cluster.client() as client:
            await client.create_stream(stream, partitions=len(orders) - grows, replication_factor=count)
            if grows:
                await client.cluster.add_partitions(stream, len(orders))
            await client.cluster.reassign([Move(stream, number, each) for number, each in enumerate(orders)])
            await wait_healthy(self.cluster)
            await client.cluster.elect(stream)
            await until(has_settled)

    async def _use_new_streams(self, healthy: list[str], victim: str) -> None:
        """Create streams through a healthy server, and at once publish to them through the victim."""
        for number in range(9):
            await trio.sleep(world.choices.uniform(2, 6))
            with suppress(LiftbridgeError, ConnectionError), trio.move_on_after(10):
                async with self.cluster.client(*healthy) as client:
                    await client.create_stream(f"new{number}")
                async with open_balanced_call(self.cluster, server=victim, token=self.tokens.lasting) as call:
                    await call.send(stream=f"new{number}", ackPolicy="ALL", messages=[{"value": b"first"}])
                    self.check_response(f"new{number}", await call.receive(), TEMPORARY)

    def check_response(self, name: str, response, allowed) -> None:
        for error in (response.error, *(each.error for each in response.refusals)):
            if error.ByteSize() and error.reasonCode not in allowed:
                self.findings.append(f"{name}: a valid message is refused for good: {error.reasonCode}")

    def latencies(self, producer: str, stream: str, since: float, until: float) -> list[float]:
        """Return the latencies of the requests in a period. One without a response counts until now."""
        return [
            min(each.answered_at, world.now()) - each.sent_at
            for each in self.producers[producer].requests
            if each.stream == stream and each.sent_at < until and each.answered_at >= since
        ]

    def check_latency(self, producer: str, stream: str, limit: float, since: float) -> None:
        longest = max(self.latencies(producer, stream, since, world.now()), default=math.inf)
        if longest > limit:
            text = f"an ack of {stream} after {since:.1f} s took {longest:.3f} s"
            self.findings.append(f"{producer}: {text}, and the limit is {limit:.3f} s")

    async def finish(self) -> None:
        """Stop publishing once the cluster is healthy, and fail if there are any findings."""
        await wait_healthy(self.cluster)
        self.is_finishing = True
        with trio.move_on_after(RESPONSE_SECONDS):
            await until(lambda: not any(each.unanswered for each in self.producers.values()))
        for stream in ("everywhere", "elsewhere", "there"):
            await self._check_stored(stream)
        assert not self.findings, "\n".join(list(dict.fromkeys(self.findings))[:20])

    async def _check_stored(self, stream: str) -> None:
        stored = defaultdict(list)
        async with (
            self.cluster.client() as client,
            client.subscribe(stream, all_partitions=True, start="earliest", stop="latest") as messages,
        ):
            async for message in messages:
                stored[message.value.split()[0].decode(), message.key].append(message.value)
        for producer, key in itertools.product(self.producers.values(), KEYS):
            requests = [each for each in producer.requests if each.stream == stream]
            sent = [each["value"] for request in requests for each in request.messages if each["key"] == key]
            if producer.id and stored[producer.name, key] != sent:
                self.findings.append(f"{producer.name}: {stream} does not have {key} once and in order")
