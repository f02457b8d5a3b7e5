"""A server opens data stored by the released version."""

from __future__ import annotations

import pytest
import released
from calls import create, nullable, publish, read
from harness import Server

from liftbridge.proto import api_pb2

CONFIG = {
    "cursors.stream.partitions": 2,
    "activity.stream.enabled": True,
    "streams.cleaner.interval": "1s",
    "streams.compact.min.dirty.percent": 1,
}
KEY = {"LIFTBRIDGE_ENCRYPTION_KEY": "0123456789abcdef0123456789abcdef"}
MESSAGES = 60
STREAMS = {
    "plain": {"partitions": 3},
    "compacted": {"compactEnabled": nullable(True), "segmentMaxBytes": nullable(4096)},
    "limited": {"retentionMaxMessages": nullable(20), "segmentMaxBytes": nullable(4096)},
    "encrypted": {"encryption": nullable(True)},
    "lz4": {"compression": "lz4"},
    "zstd": {"compression": "zstd", "syncPolicy": "never"},
    "checked": {"optimisticConcurrencyControl": nullable(True)},
    "readonly": {},
    "paused": {},
}


def fill(api):
    """Streams of all kinds, with keys, headers and binary values; cursors; a paused and a readonly stream."""
    for name, settings in STREAMS.items():
        create(api, name, **settings)
        for number in range(MESSAGES):
            publish(
                api,
                name,
                b"%04d \0\xff" % number * 20,
                key=b"key %d" % (number % 7),
                headers={"number": b"%d" % number, "binary": b"\0\xff"},
                partition=number % 3 if name == "plain" else 0,
                expectedOffset=number,
            )
    for number in range(5):
        request = api_pb2.SetCursorRequest(stream="plain", partition=1, cursorId=f"c{number}", offset=number)
        api.SetCursor(request, timeout=10)
    api.SetStreamReadonly(api_pb2.SetStreamReadonlyRequest(name="readonly", readonly=True), timeout=10)
    api.PauseStream(api_pb2.PauseStreamRequest(name="paused"), timeout=10)


def stored(api):
    """All messages by stream and partition, and by offset, as subscribers get them; and the cursors."""
    found = {}
    metadata = api.FetchMetadata(api_pb2.FetchMetadataRequest(), timeout=10)
    for stream in metadata.streamMetadata:
        for number, partition in stream.partitions.items():
            if partition.paused or stream.name.startswith("__"):
                continue
            request = api_pb2.SubscribeRequest(
                stream=stream.name,
                partition=number,
                startPosition=api_pb2.EARLIEST,
                stopPosition=api_pb2.STOP_OFFSET,
                stopOffset=partition.newestOffset,
            )
            call = api.Subscribe(request, timeout=30)
            next(call)
            messages = found[stream.name, number] = {}
            while partition.newestOffset not in messages:
                message = next(call)
                messages[message.offset] = message
            call.cancel()
    for number in range(5):
        request = api_pb2.FetchCursorRequest(stream="plain", partition=1, cursorId=f"c{number}")
        found["cursor", number] = api.FetchCursor(request, timeout=10).offset
    return found


@pytest.mark.timeout(600)  # the released version may have to be built first
def test_data_of_the_released_version_is_complete_after_an_upgrade(tmp_path):
    server = Server(tmp_path, CONFIG, environment={**released.environment("b2ea1f6"), **KEY})
    with server:
        fill(server.api())
        before = stored(server.api())
        server.kill()
        server.environment = KEY
        server.start()
        after = stored(server.api())
        assert before.keys() == after.keys()
        for place, messages in before.items():
            if place[0] in ("compacted", "limited"):  # the cleaner goes on: the newest stay
                newest = sorted(messages)[-7:]
                assert [after[place].get(offset) for offset in newest] == [messages[each] for each in newest]
            else:
                assert after[place] == messages, place
        resumed = publish(server.api(), "paused", b"resumes it").offset
        assert resumed == MESSAGES
        assert len(read(server.api(), "paused", MESSAGES + 1)) == MESSAGES + 1
        # Ids of messages are known in streams that began after the upgrade.
        for stream, duplicates in (("paused", False), (create(server.api(), "new"), True)):
            acks = [publish(server.api(), stream, b"x", headers={"Nats-Msg-Id": b"1"}) for _ in range(2)]
            assert (acks[0].offset == acks[1].offset) is duplicates
