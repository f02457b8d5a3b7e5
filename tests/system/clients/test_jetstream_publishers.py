"""A program that was written for JetStream publishes to JetStream, and unchanged to a stream of ours."""

import asyncio
import json
import subprocess

import nats
import pytest
from calls import TIMEOUT, create, fresh, nullable, publish_by_nats, read_all
from harness import Nats
from nats.js.errors import APIError

MESSAGES = (
    {},
    {"Nats-Msg-Id": "1"},
    {"Nats-Msg-Id": "1"},
    {"Nats-Expected-Stream": "orders"},
    {"Nats-Expected-Stream": "other"},
    {"Nats-Expected-Last-Sequence": "3", "Nats-Msg-Id": "2"},
    {"Nats-Expected-Last-Sequence": "3"},
    {"Nats-Expected-Last-Msg-Id": "2", "Nats-Msg-Id": "3"},
    {"Nats-Expected-Last-Msg-Id": "2"},
    {"Nats-Msg-Id": "2"},
)


async def program(url):
    """Publish messages with these headers. Returns the answers."""
    connection = await nats.connect(url)
    stream = connection.jetstream()

    async def publish(value, headers):
        try:
            ack = await stream.publish("orders", value, headers=headers or None, timeout=TIMEOUT)
        except APIError as error:
            return error.code, error.err_code
        return ack.stream, ack.seq, bool(ack.duplicate)

    answers = [await publish(b"%d" % number, headers) for number, headers in enumerate(MESSAGES)]
    await connection.close()
    return answers


def run(work):
    return asyncio.run(asyncio.wait_for(work, TIMEOUT))


@pytest.fixture(scope="module")
def jetstream(tmp_path_factory):
    directory = tmp_path_factory.mktemp("jetstream")
    with Nats(
        directory / "nats", f"jetstream: {{ store_dir: {json.dumps(str(directory / 'data'))} }}"
    ) as server:
        yield server.url


def create_both(api, jetstream, name):
    """Create a stream here and in JetStream."""

    async def add():
        connection = await nats.connect(jetstream)
        await connection.jetstream().add_stream(name=name, subjects=[name])
        await connection.close()

    run(add())
    create(api, name, natsAcks=nullable(True))


def test_publisher_gets_the_answers_of_jetstream(server, api, jetstream):
    create_both(api, jetstream, "orders")
    answers = run(program(server.nats_url))
    assert answers == run(program(jetstream))
    assert [answer[1] for answer in answers] == [1, 2, 2, 3, 10060, 4, 10071, 5, 10070, 4]
    assert [message.value for message in read_all(api, "orders")] == [b"0", b"1", b"3", b"5", b"7"]


def test_go_programs_get_the_answers_of_jetstream(server, api, jetstream, nats_go):
    create_both(api, jetstream, "go")

    def answers(url):
        done = subprocess.run([nats_go, url, "go"], capture_output=True, text=True, timeout=TIMEOUT)
        assert done.returncode == 0, done.stderr
        return done.stdout.splitlines()

    found = answers(server.nats_url)
    assert found == answers(jetstream)
    assert found[:16] == [
        "go 1 false",
        "go 2 false",
        "go 2 true",
        "go 3 false",
        "400 10060 expected stream does not match",
        "400 10071 wrong last sequence: 3",
        "400 10070 wrong last msg ID: 2",
        "go 4 false",
        "go 4 true",
        '400 10070 wrong last msg ID: \u00fc "3"',
        "go 5 false",
        "400 10070 wrong last msg ID: ",
        "go 3 true",
        "go 6 false",
        "400 10071 wrong last sequence: 6",
        "400 10060 expected stream does not match",
    ]
    assert found[16:] == [f"go {7 + number // 2} {('false', 'true')[number % 2]}" for number in range(100)]


def test_streams_answer_plain_messages_only_when_told_so(server, api):
    stream = create(api, fresh())

    async def publish():
        connection = await nats.connect(server.nats_url)
        with pytest.raises(nats.errors.TimeoutError):
            await connection.jetstream().publish(stream, b"x", timeout=0.5)
        await connection.flush(TIMEOUT)  # so that the next message cannot overtake this one
        await connection.close()

    run(publish())
    assert publish_by_nats(server.nats_url, stream, b"y").offset == 1
