"""The collaborators of a publish call: NATS, and a receiver of its responses."""

from __future__ import annotations

from liftbridge.native._wire import ReadCycle, SendBuffer


def frame(message):
    data = message if isinstance(message, bytes) else message.SerializeToString()
    return b"\0" + len(data).to_bytes(4, "big") + data


def publish_envelope(message):
    return b"\xb9\x0e\x43\xb4\x00\x08\x00\x00" + message


def unframe(data, kind):
    messages = []
    while data:
        assert data[0] == 0
        length = int.from_bytes(data[1:5], "big")
        messages.append(kind.FromString(data[5 : 5 + length]))
        data = data[5 + length :]
    return messages


def upstream(max_message=1 << 20, is_open=True):
    """The way to NATS: it takes messages of so many bytes, or is closed."""
    way = SendBuffer(ReadCycle())
    way.max_message, way.limit = max_message, 1 << 30
    way.is_open = is_open
    return way


class Caller:
    """The owner of a call; `told` notes the callers that have got answers, in order."""

    def __init__(self, told):
        self._told = told

    def answered(self):
        self._told.append(self)

    def end_soon(self):
        pass
