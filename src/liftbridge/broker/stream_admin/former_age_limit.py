"""Stores the former default age limit of seven days in the streams that had it, during an upgrade.

Up to release 0.9.0, a stream without an age limit had one of seven days unless the configuration set another.
Now it has none. While the upgrade is open, the controller therefore gives each such stream a setting of its
own, with an ordinary edit that 0.9.0 understands too. Streams that this release creates meanwhile store their
setting at once (`StreamCatalog.stored_defaults`), so they are never mistaken for older ones.

Invariant: a stream gets the limit only if it is known to hold neither jobs nor dead letters, and if no
running partition has a message that the limit would have removed. Such a message shows that the configuration
used to set a longer limit. Paused partitions are not resumed to look for one.

Tests: tests/virtual/test_virtual_age_limit.py, tests/system/clustering/test_upgrade_defaults.py.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Collection
from contextlib import suppress

import trio

from liftbridge.broker.config.keys import StreamsConfig
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.queues.admin import QueueAdmin
from liftbridge.broker.stream_info.describer import StreamDescriber
from liftbridge.broker.stream_info.description import UNKNOWN
from liftbridge.core.metadata.durability import dead_letters_of
from liftbridge.core.metadata.model import StreamRecord, StreamSettings, is_unfinished
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.metadata.stream_operations import EditStreamOperation
from liftbridge.net.rpc import RpcFailedError
from liftbridge.proto import cluster_pb2
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.metadata_errors import MetadataError, invalid
from liftbridge.protocol.names import CURSORS_STREAM, DEAD_LETTER_SUFFIX, RESERVED_NAMES
from liftbridge.protocol.reasons import Reason
from liftbridge.protocol.stream_settings import FORMER_MAX_AGE, FORMER_OLDEST_AGE
from liftbridge.util.quantities import MILLISECOND

POLL_INTERVAL = 2.0
_FORMER_MS = FORMER_MAX_AGE // MILLISECOND

logger = logging.getLogger("liftbridge")


class FormerAgeLimit:
    """The migration of the default age limit. Call `run`, and `store` before the upgrade is finished."""

    def __init__(
        self,
        config: StreamsConfig,
        controller: MetadataController,
        describer: StreamDescriber,
        queues: QueueAdmin,
    ) -> None:
        self._config = config
        self._controller = controller
        self._describer = describer
        self._queues = queues

    async def run(self) -> None:
        """Store the limits whenever this server is the controller, until the upgrade is finished."""
        while not self._controller.state.in_effect(FeatureLevel.SAFE_DEFAULTS):
            if self._controller.is_leader:
                with suppress(MetadataError):  # leaders come and go during a rolling restart
                    await self.store()
            await trio.sleep(POLL_INTERVAL)

    async def store(self) -> None:
        """Give each stream that had the former default a limit of its own. Raises MetadataError.

        A stream with a partition that cannot be read is left as it is, and so keeps its messages.
        """
        streams = self._controller.state.streams
        undecided = list(filter(_had_default, streams.values()))
        if self._config.retention_max_age is not None or not undecided:
            return
        with_jobs = await self._streams_with_queues()
        request = cluster_pb2.DescribeStreamsRequest(streams=[each.name for each in undecided])
        oldest = {
            (entry.stream, number): timestamp
            for entry in (await self._describer.describe(request)).streams
            for number, timestamp in zip(entry.partitions, entry.oldest_time, strict=True)
        }
        for stream in undecided:
            times = [
                oldest.get((stream.name, each.id), UNKNOWN) for each in stream.partitions if not each.paused
            ]
            holds_work = stream.name in with_jobs or stream.name.endswith(DEAD_LETTER_SUFFIX)
            dead = dead_letters_of(streams, stream.name)
            if (
                dead
                and dead.subject.startswith("_exec.")
                and dead.settings.retention_max_age_ms == _FORMER_MS
            ):
                await self._set(dead, 0)  # `subscribe --exec` has copied the default into it
            if holds_work or any(0 < each < time.time_ns() - FORMER_OLDEST_AGE for each in times):
                await self._set(stream, 0)
            elif UNKNOWN not in times:
                await self._set(stream, _FORMER_MS)

    async def _streams_with_queues(self) -> set[str]:
        if CURSORS_STREAM not in self._controller.state.streams:
            return set()
        try:
            return {stream for stream, _ in await self._queues.names()}
        except RpcFailedError as error:
            text = f"the age limits of streams depend on their queues, which cannot be listed now: {error}"
            raise MetadataError(Reason.FAILED_PRECONDITION, f"{text}; try again") from error

    async def _set(self, stream: StreamRecord, age_ms: int) -> None:
        """Set the age limit of a stream, unless somebody has edited or deleted the stream meanwhile."""

        def edit(state: ClusterState) -> EditStreamOperation | None:
            now = state.stream_by_id(stream.stream_id)
            if now is None or now.settings != stream.settings:
                return None
            settings = StreamSettings(retention_max_age_ms=age_ms)
            return EditStreamOperation(now.name, now.stream_id, settings, (), now.guarantees)

        if await self._controller.change(edit) is not None:
            outcome = "keeps its age limit of 7 days as its own setting" if age_ms else "has no age limit now"
            logger.info("stream %s %s", stream.name, outcome)


def _had_default(stream: StreamRecord) -> bool:
    """Whether a stream takes its age limit from the server. A mirror takes it from its source."""
    is_ordinary = stream.name not in RESERVED_NAMES and stream.mirror is None and not is_unfinished(stream)
    return is_ordinary and stream.settings.retention_max_age_ms is None and not stream.settings.is_keyed


def check_keying(stream: StreamRecord, changes: StreamSettings, reset: Collection[str]) -> None:
    """Refuse to make a stream keyed while it may have the former default, unless the edit decides on that.

    A keyed stream never had the default, so whoever makes this edit does not expect its keys to expire.
    """
    is_decided = changes.retention_max_age_ms is not None or "retention_max_age_ms" in reset
    becomes_keyed = changes.keyed and not stream.settings.is_keyed
    if becomes_keyed and stream.settings.retention_max_age_ms == _FORMER_MS and not is_decided:
        raise invalid(
            f"stream {stream.name!r} keeps messages for 7 days, so its keys would lose their history; also "
            "give `--retention-max-age 0s` to keep all messages, or `7d` to keep the limit"
        )
