"""Keeps the queue of a publish link short, so that a bulk publisher delays others by about one round trip.

The sender puts probes between its frames, and the leader returns each as soon as it has read it. Their
answers limit the unconfirmed bytes (`protocol/send_window.py`). Results could not do that, because they also
wait for commits, and a partition that cannot commit would close the link for all others.

When the window is full, parts stay in their lanes, which take turns, small parts first. A lane that waits
for a narrow link admits only quiet calls (`native/wire/shares.pxi`), so a backlog stays with its client.

Invariant: a lane waits only while a probe is unanswered.

Tests: tests/virtual/test_virtual_bulk_publishers.py.
"""

from __future__ import annotations

from collections.abc import Sequence

import trio

from liftbridge.native._replication import LinkOutput
from liftbridge.native._wire import FrameWriter, LinkPacerBase, PublishLane
from liftbridge.protocol.send_window import SendWindow
from liftbridge.util.fair_queue import FairQueue

PROBE_FRAME = b"\xfe"
"""The probe and its answer. Any frame of parts or results is longer."""

_MIN_PART_BYTES = 16 << 10  # smaller parts would cost both servers more work, and compress worse
# From this rate on, a lane's own window keeps its backlog to a quarter of a second. Such a link is usually
# full because its leader is busy, and stopping calls for that would only cost processor time.
_FAST_BYTES_PER_SECOND = 16 << 20
# In a large cluster, each link carries only a small share of a server's messages, and carries it in bursts.
_LOCAL_WINDOW_BYTES = 512 << 10


class LinkPacer(LinkPacerBase):
    """The window of one outgoing link, whose `output` gets the frames of `writers`.

    The base class (`native/wire/lanes.pxi`) has the counters, which lanes use between two probes.
    """

    def __init__(self, writers: Sequence[FrameWriter], output: LinkOutput) -> None:
        self._writers = writers
        self._output = output
        self._window = SendWindow(local_bytes=_LOCAL_WINDOW_BYTES)
        self._lanes = FairQueue[PublishLane]()
        self._reset_counters()

    def queue_for_turn(self, lane: PublishLane, size: int) -> None:
        self._lanes.add(lane, size)
        self.has_waiters = True

    def send_probe(self) -> None:
        for writer in self._writers:
            writer.flush()
        self._output.add_message(PROBE_FRAME)
        self._output.flush()  # ends the HTTP/2 frame, of which the leader reads nothing until it is complete
        self._count_sent()
        self._window.add_probe(trio.current_time())
        self._reset_counters()

    def on_answer(self) -> None:
        """Give the room that an answer has made to the lanes that wait."""
        self._count_sent()
        self._window.on_answer(trio.current_time())
        self._reset_counters()
        while self._lanes and self.room > 0:
            lane = self._lanes.pop()
            self.has_waiters = bool(self._lanes)
            if lane.pacer is self:
                lane.take_turn()

    def close(self) -> None:
        """Release the lanes that wait, because the link is lost."""
        while self._lanes:
            if (lane := self._lanes.pop()).pacer is self:
                lane.use_pacer(None)

    def _count_sent(self) -> None:
        self._window.on_sent(self._window.room - self.room)

    def _reset_counters(self) -> None:
        window = self._window
        self.room = window.room
        self.bytes_until_probe = window.bytes_until_probe
        self.part_bytes = max(window.spacing, _MIN_PART_BYTES)
        self.is_narrow = window.max_rate < _FAST_BYTES_PER_SECOND
