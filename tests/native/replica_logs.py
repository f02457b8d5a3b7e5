"""Replicas that are reduced to their logs, for tests of what they know about producer numbers."""

import itertools
import time

from receiver import Receiver, publish

from liftbridge._log import ReceivedBatches
from liftbridge.log import DiskBandwidthThrottle, Log, LogOptions

UNLIMITED = DiskBandwidthThrottle(0)


class Replica:
    """A log that stores messages as a leader, or copies them as a follower."""

    def __init__(self, directory, stream_id, segment_bytes=1500):
        options = LogOptions(segment_max_bytes=segment_bytes, compact=True, compact_min_dirty_ratio=0)
        self._of_log = {"stream_id": stream_id, "partition": 0, "options": options}
        self._names = (directory / f"unused{number}" for number in itertools.count())
        self.log = Log.open(directory / "log", **self._of_log)
        self.file = self.log.directory / "producers"
        self.lead()

    def lead(self):
        log = self.log
        log.deduplication.truncate(log.next_offset)
        self._receiver = Receiver(
            next(self._names), deduplication=log.deduplication, next_offset=log.next_offset
        )
        self._receiver.log = log

    def restart(self):
        self.log.close()
        self.log = Log.open(self.log.directory, **self._of_log)
        self.lead()

    def publish(self, producer, number, key=b"key", **fields):
        fields.setdefault("unacked", number)
        return publish(self._receiver, producer, number, now=time.time_ns(), key=key, **fields)

    def compact(self):
        self.log.compaction.compact(time.time_ns(), self.log.next_offset, UNLIMITED)

    def copy(self, leader, batches=1 << 30):
        """Do what a fetcher does."""
        log, source = self.log, leader.log
        if log.next_offset < source.start_offset:
            log.truncation.begin_at(source.start_offset)
        for _ in range(batches):
            if removed_end := log.deduplication.unsaved_removals_end:
                table = log.import_producers(source.export_producers(), removed_end)
                log.deduplication.take_producers(table)
            if log.next_offset == source.next_offset:
                return
            data, _ = source.reader.read_batches(log.next_offset, 0, 400)
            received = ReceivedBatches(data, log.next_offset)
            log.writer.append_batches(received, received.number)
