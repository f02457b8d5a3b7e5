"""Subscribers, group members and workers that stop when the model test has seen enough."""

from __future__ import annotations

import time
from contextlib import suppress

import anyio

from liftbridge.client import sync
from liftbridge.client.lowlevel import run_with
from model.sites import TIMEOUT
from model.stream_model import MAX_DELIVER, Letter, Message, Place


def place_of(message):
    return Place(message.partition, message.offset)


def message_of(received):
    headers = {name: value for name, value in received.headers.items() if name not in ("subject", "reply")}
    return Message(received.key, received.value, headers, received.timestamp, received.continued)


def _read(client, stream, partition):
    with client.subscribe(stream, partition, start="earliest", stop="latest") as messages:
        return list(messages)


def read_messages(client, stream, partitions):
    return {
        place_of(each): message_of(each) for number in partitions for each in _read(client, stream, number)
    }


def read_table(client, stream, partition):
    with client.subscribe(stream, partition, start="latest_per_key", stop="latest") as messages:
        return {place_of(each): message_of(each) for each in messages}


def read_letters(client, stream):
    """The dead letters of a stream, by their offsets."""
    with suppress(sync.NotFoundError):
        return {each.offset: _letter_of(each) for each in _read(client, f"{stream}.dead", 0)}
    return {}


def _letter_of(message):
    names = "Reason", "Group", "Partition", "Offset", "Deliveries"
    reason, group, *numbers = (message.headers[f"Liftbridge-Dead-{name}"].decode() for name in names)
    partition, offset, deliveries = map(int, numbers)
    return Letter(reason, group, Place(partition, offset), message.key, message.value, deliveries)


def read_as_group(client, stream, group, start, enough):
    """Handle messages until `enough(places)`, or until the timeout. Returns them in their order."""

    async def read(client):
        received = []
        async with client.consumer(group, streams=[stream], start=start, handover=0) as messages:
            with anyio.move_on_after(TIMEOUT):
                while not enough([place_of(each) for each in received]):
                    received.append(await anext(messages))
            # A message counts as handled when the next one is requested.
            with anyio.move_on_after(0):
                await anext(messages)
        return received

    return run_with(client, read)


def work(client, stream, group, enough, results):
    """Take jobs until `enough(places)` or the timeout, and then report the results of all.

    `results(taken)` gets each job with the time of its arrival, and returns `(job, outcome, reason)` for
    each.
    """

    async def run(client):
        taken = []
        async with client.queue(stream, group=group, max_deliver=MAX_DELIVER) as jobs:
            with anyio.move_on_after(TIMEOUT):
                while not enough([place_of(job) for job, _ in taken]):
                    taken.append((await anext(jobs), time.time_ns()))
            jobs.stop()
            for job, outcome, reason in results(taken):
                if outcome == "done":
                    await job.done()
                elif outcome == "reject":
                    await job.reject(reason)
                else:
                    await job.retry(reason, after={"retry": 0, "postpone": 3600}[outcome])
        return [job for job, _ in taken]

    return run_with(client, run)
