"""The client returns the same messages from `SubscribeBatches` as from `Subscribe`."""

from __future__ import annotations

import contextlib
import random

import pytest
from calls import TIMEOUT, create, nullable, publish, publish_many, read
from server.raw_peers import RawNats

from liftbridge.client import Options
from liftbridge.client._subscribe.responses import ReceivedBatch
from liftbridge.client.sync import connect
from liftbridge.client.values import message_from
from liftbridge.proto import api_pb2


@pytest.fixture(scope="module")
def server(tmp_path_factory, deployment):
    with deployment(tmp_path_factory.mktemp("server")) as running:
        yield running


@pytest.mark.parametrize("all_partitions", [False, True])
def test_messages_are_those_of_subscribe(server, all_partitions):
    api = server.api()
    name = create(api, keyed=nullable(True))
    publish(api, name, b"", headers={"h": b"1", "subject": b"forged", "reply": b"forged"})
    api.Append(api_pb2.AppendRequest(stream=name, key=b"k", events=[{"value": b"a"}] * 2), timeout=TIMEOUT)
    with contextlib.closing(RawNats(server.nats_url)) as nats:
        nats.socket.sendall(f"PUB {name} zurück 1\r\nx\r\n".encode())
        nats.sync()
    expected = read(api, name, 4)
    everything = {"start": "earliest", "stop": "latest", "all_partitions": all_partitions}
    with connect(server.address) as client:
        with client.subscribe(name, **everything) as messages:
            found = [(each, each.continued) for each in messages]
        assert found == [(message_from(each), each.continued) for each in expected]
        with client.subscribe(name, **everything) as messages:
            assert [api_pb2.Message.FromString(each) for each in messages.encoded_batch()] == expected


def test_batches_stay_below_the_limit_for_one_message(server):
    name = create(api := server.api())
    publish_many(api, name, [bytes(500)] * 100)
    with (
        connect(server.address, options=Options(max_message_bytes=2000)) as client,
        client.subscribe(name, start="earliest", stop="latest") as messages,
    ):
        assert len(list(messages)) == 100


def test_compiled_and_python_decoders_agree():
    draw = random.Random(1)
    texts = ["", "a", "b", "zurück", "subject", "reply", "x\0y", "long" * 50]
    records = [
        api_pb2.Record(
            offset=draw.getrandbits(draw.randrange(64)),
            timestamp=draw.getrandbits(64) - 2**63,
            key=draw.randbytes(draw.randrange(3)),
            value=draw.randbytes(draw.randrange(300)),
            subject=draw.choice(texts),
            replySubject=draw.choice(texts),
            headers={name: draw.choice(texts).encode() for name in draw.sample(texts, draw.randrange(5))},
            continued=draw.random() < 0.5,
        )
        for _ in range(2000)
    ]
    batch = ReceivedBatch(api_pb2.RecordBatch(records=records).SerializeToString(), "s", 3)
    batch.decode(compiled := [])
    batch.decode_in_python(expected := [])
    assert compiled == expected
    assert [each.continued for each in compiled] == [each.continued for each in records]
