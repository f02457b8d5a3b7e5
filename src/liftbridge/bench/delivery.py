"""Publishes and subscribes at the same time: the common part of `e2e`, `mixed` and `subscribe --tail`.

All subscribers are active before the first message is sent, and each must get every message once. A
subscriber has a connection for each partition. Each message carries its scheduled send time, from which
subscribers compute its latency. Publishers and subscribers run on one machine, so they share a clock.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import AsyncExitStack
from dataclasses import dataclass, field

import trio

from liftbridge.bench import common
from liftbridge.bench._load import LatencyHistogram
from liftbridge.bench.cpu import CpuMeter, cpu_figures
from liftbridge.bench.errors import BenchError
from liftbridge.bench.latency import merged, run_figures
from liftbridge.bench.publishing import PublishResult, publishers
from liftbridge.bench.report import Run
from liftbridge.bench.target import BenchmarkSubscriber, BenchmarkTarget, PublishWorkload, SubscriberResult

SUBSCRIBE_TIMEOUT = 30.0
POLL_INTERVAL = 0.002


@dataclass(frozen=True)
class DeliveryResult:
    """The result of publishers and subscribers that ran together.

    `used` has the CPU seconds of the target's processes. `latency` combines all subscribers. It is measured
    from a message's scheduled send time (in a closed loop, its actual send time) to its arrival.
    """

    published: PublishResult
    subscribers: int
    received: list[SubscriberResult]
    pids: dict[str, int | None]
    used: dict[str, float | None]
    latency: LatencyHistogram = field(compare=False)

    @property
    def seconds(self) -> float:
        """Time from the first message to the last delivery and the last ack."""
        ends = [self.published.end_ns, *(one.end_ns for one in self.received)]
        return (max(ends) - self.published.first_ns) / 1e9

    def figures(self, load: PublishWorkload) -> Run:
        """Return the throughput, CPU and latency figures; `messages_per_second` counts deliveries."""
        count = load.messages * self.subscribers
        generator = self.published.cpu_ns + sum(one.cpu_ns for one in self.received)
        figures = cpu_figures(self.pids, self.used, count, generator)
        figures |= {
            "messages_per_second": count / self.seconds,
            "published_per_second": load.messages / self.seconds,
            "megabytes_per_second": count * load.size / self.seconds / 1e6,
            "seconds": self.seconds,
            "acks": self.published.acks,
            "delivered": count,
        }
        if load.stamped:
            figures |= run_figures("delivery", self.latency)
        return figures | run_figures("ack", self.published.latency)


async def deliver(
    target: BenchmarkTarget, load: PublishWorkload, subscribers: int, window: int, label: str
) -> DeliveryResult:
    """Publish to a new stream while subscribers tail it. `window` is their flow-control window in bytes.

    Raises BenchError if a message was lost, refused or delivered twice.
    """
    async with AsyncExitStack() as stack:
        stream = await stack.enter_async_context(target.stream(load.partitions))
        stamped = load.messages if load.stamped else 0
        counts = load.messages_by_partition()
        followers: dict[BenchmarkSubscriber, int] = {}  # with the number of messages that each must get
        for partition in [*range(load.partitions)] * subscribers:
            connecting = target.subscriber(window, stamped=stamped, batches=load.batches, partition=partition)
            followers[await stack.enter_async_context(connecting)] = counts[partition]
        # At a low rate, one of many partitions may get nothing for most of the run.
        idle_seconds = load.messages / load.rate if load.rate and load.partitions > 1 else 0.0
        source = await stack.enter_async_context(publishers(target, stream, load))
        received: list[SubscriberResult] = []

        async def follow(follower: BenchmarkSubscriber) -> None:
            received.append(await follower.follow(stream, followers[follower], idle_seconds))

        async with trio.open_nursery() as watching:
            async with trio.open_nursery() as nursery:
                for follower in followers:
                    nursery.start_soon(follow, follower)
                await _until_live(followers)
                cpu = CpuMeter(target.server.pids)
                watching.start_soon(show_received, followers, load.messages * subscribers, label)
                published = await source.run()
            used = cpu.used()
            watching.cancel_scope.cancel()
    latencies = merged(follower.latency for follower in followers)
    return DeliveryResult(published, subscribers, received, target.server.pids, used, latencies)


async def show_received(subscribers: Collection[BenchmarkSubscriber], total: int, label: str) -> None:
    """Show a progress bar until cancelled. The subscribers together are to receive `total` messages."""

    def received() -> int:
        return sum(subscriber.messages for subscriber in subscribers)

    await common.show_progress(received, total, label)


async def _until_live(followers: Collection[BenchmarkSubscriber]) -> None:
    with trio.move_on_after(SUBSCRIBE_TIMEOUT):
        # Poll, because `live` changes in C threads without the GIL, which cannot set a Trio event.
        while not all(follower.live for follower in followers):  # noqa: ASYNC110
            await trio.sleep(POLL_INTERVAL)
        return
    raise BenchError(f"a subscription was not live within {SUBSCRIBE_TIMEOUT:.0f} s")
