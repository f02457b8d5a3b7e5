"""Publishes headers as a faulty encoder writes them, which the generated stubs cannot do."""

from waiting import TIMEOUT

# Encodings of the header `a: 1`.
CANONICAL = b"\x0a\x01a\x12\x011"
OVERLONG_TAG = b"\x8a\x80\x80\x80\x80\x00\x01a\x12\x011"
OVERLONG_LENGTH = b"\x0a\x01a\x12\x81\x80\x80\x80\x80\x001"
VALID = [b"\x12\x011\x0a\x01a", CANONICAL + b"\x18\x01", b"\x0a\x01a\x1b\x0a\x01b\x1c\x12\x011"]
ENTRIES = [CANONICAL, OVERLONG_TAG, OVERLONG_LENGTH, *VALID, CANONICAL]


def field(number, content):
    return bytes([number << 3 | 2, len(content)]) + content


def key_of(entry):
    return b"neighbour" if entry == CANONICAL else b"faulty-encoder"


def publish_entries(api, stream, entries):
    messages = [field(10, field(1, key_of(each)) + field(2, b"v") + field(5, each)) for each in entries]
    request = field(3, stream.encode()) + b"".join(messages)
    list(api.channel.stream_stream("/proto.API/PublishBatches")(iter([request]), timeout=TIMEOUT))
