"""The collaborators of a publish call: NATS, and a receiver of its responses."""

from __future__ import annotations

from liftbridge.native._wire import ReadCycle, SendBuffer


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
