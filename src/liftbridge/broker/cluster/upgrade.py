"""Finishes an upgrade, or holds it so that a rollback stays possible.

An upgrade is open while this release supports a higher feature level than the one in effect. Finishing it has
two steps. First each running server is sealed: it stores the new format version, which keeps the previous
release out of its data directory. Then `FinishUpgradeOperation` puts the level into effect. If the level came
first, a follower could receive data in a new format before it knows the level. The servers retry a failed
second step.

The metadata cannot record a hold, because the previous release has to replay the journal after a rollback. So
each server keeps the hold in a file, together with the time at which it saw that all servers were upgraded.
Each feature level has its own file, because after a rollback the previous release finds its own upgrade
finished, and deletes the file that it knows.

Invariants:
- Only an operator or the timer finishes an upgrade. A request for a new feature is refused until then.
- An upgrade finishes automatically only if every server has confirmed that it is not on hold.
- Servers are sealed and held in the order of their ids, so if a hold and a finish are requested concurrently,
  the one that reaches the first server wins.
- A server that was not sealed, because it was down or is new, stores the format version before it applies the
  level.

Tests: tests/cli/clusters/test_cli_upgrade.py, tests/system/clustering/test_rollback.py.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import trio

from liftbridge import __version__
from liftbridge.broker.datadir.format_version import store_format_version
from liftbridge.broker.datadir.identity import DataDirectory
from liftbridge.broker.metadata.controller import MetadataController
from liftbridge.broker.requests import NoResponse, PeerRequest, RequestRouter, answered
from liftbridge.core.metadata.brokers import BrokerState, RegisteredBroker
from liftbridge.core.metadata.features import disabled_features
from liftbridge.core.metadata.operations import FinishUpgradeOperation
from liftbridge.proto import cluster_pb2
from liftbridge.proto.internal_pb2 import UpgradeReport, UpgradeRequest
from liftbridge.protocol.feature_levels import FeatureLevel, first_release_with
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.reasons import Reason
from liftbridge.util.durable_files import replace_file

UPGRADE = PeerRequest("cluster.upgrade", UpgradeRequest, UpgradeReport)
UPGRADE_FILE = f"upgrade-{FeatureLevel.CURRENT}"
# The files of earlier releases, which remain if the upgrade to that release was not finished.
_EARLIER_FILES = (
    "upgrade",
    *(f"upgrade-{n}" for n in range(FeatureLevel.EXPLICIT_UPGRADE + 1, FeatureLevel.CURRENT)),
)
POLL_INTERVAL = 1.0
REQUEST_TIMEOUT = 2.0
# An upgrade is never finished automatically within this time after startup. This gives an operator time to
# put it on hold if `clustering.upgrade.finish.delay` expired while the servers were down.
STARTUP_GRACE_SECONDS = 600.0

logger = logging.getLogger("liftbridge.cluster")


@dataclass(frozen=True)
class _UpgradeProgress:
    """The content of `UPGRADE_FILE`.

    Attributes:
        held: whether an operator holds the upgrade.
        index: the value of `ClusterState.upgraded_index` at the time `since`. If the current value differs,
            the cluster was rolled back and upgraded again, and the timer restarts.
        since: when this server saw that all servers were upgraded, in seconds since the epoch.
    """

    held: bool = False
    index: int = -1
    since: float = 0.0


class UpgradeManager:
    """Tracks, holds and finishes a cluster upgrade. Call `open` before any log is opened, and then `run`.

    Arguments:
        delay: seconds between the upgrade of the last server and the automatic finish.

    The public methods raise MetadataError.
    """

    def __init__(
        self,
        controller: MetadataController,
        data: DataDirectory,
        requests: RequestRouter,
        delay: float,
    ) -> None:
        self._controller = controller
        self._state = controller.state
        self._data_dir = data.path
        self._requests = requests
        self._delay = delay
        self._format = data.format_version
        self._progress = _UpgradeProgress() if self._finished else _read_progress(data.path / UPGRADE_FILE)
        if not self._finished and any(_read_progress(data.path / name).held for name in _EARLIER_FILES):
            self._progress = replace(self._progress, held=True)
        self._grace_end = trio.current_time() + min(delay, STARTUP_GRACE_SECONDS)
        self._lock = trio.Lock()
        self._migrate: Callable[[], Awaitable[None]] | None = None
        self._can_finish = trio.Event()
        controller.before_new_level(self._follow_level)
        requests.serve(UPGRADE, self._answer)

    async def open(self) -> None:
        """Store the format version of the level in effect, which also repairs its files."""
        await self._follow_level(self._state.feature_level)

    def before_finish(self, migrate: Callable[[], Awaitable[None]]) -> None:
        """Set the step that prepares the metadata for the new level. No upgrade finishes without it."""
        self._migrate = migrate
        self._can_finish.set()

    @property
    def _finished(self) -> bool:
        return self._state.in_effect(FeatureLevel.CURRENT)

    def _brokers(self) -> list[RegisteredBroker]:
        brokers = (each for each in self._state.brokers.values() if each.state is not BrokerState.REMOVED)
        return sorted(brokers, key=lambda broker: broker.id)

    def _outdated(self) -> list[str]:
        return [broker.id for broker in self._brokers() if broker.feature_level < FeatureLevel.CURRENT]

    # -- requests of operators

    async def status(self) -> cluster_pb2.UpgradeStatus:
        """Return the status of the upgrade, based on the servers that respond."""
        state = self._state
        reports = [] if self._finished else list((await self._reports()).values())
        status = cluster_pb2.UpgradeStatus(finished=self._finished, feature_level=state.feature_level)
        if self._finished:
            return status
        status.outdated.extend(self._outdated())
        status.disabled.extend(disabled_features(state.feature_level))
        if not _any_sealed(reports):
            # A server has a higher format version if the end of an earlier upgrade was interrupted.
            needed = max([state.feature_level, *(report.format_version for report in reports)])
            status.rollback_version = first_release_with(needed)
            status.held = any(report.held for report in reports)
        if not status.held and not status.outdated:
            status.finish_time = time.time_ns() + int(_remaining(reports) * 1e9)
        return status

    async def finish(self) -> None:
        """Finish the upgrade now, even if it is held or a server is down."""
        await self._controller.refresh()
        if self._finished:
            return
        if outdated := self._outdated():
            raise _refusal(
                "the upgrade cannot be finished, because an older release was the last to start on "
                f"{', '.join(outdated)}; upgrade every server first, or use `liftbridge cluster remove` for "
                "one that is gone for good"
            )
        reports = await self._reports()
        if silent := [each.id for each in self._brokers() if each.alive and each.id not in reports]:
            raise _refusal(f"the upgrade was not finished: no answer from {', '.join(silent)}; try again")
        await self._seal(reports, UpgradeRequest(seal=FeatureLevel.CURRENT, override_hold=True))
        await self._controller.propose(FinishUpgradeOperation(FeatureLevel.CURRENT))

    async def hold(self) -> None:
        """Keep the upgrade open until an operator finishes it."""
        reports = await self._reports()
        for broker in reports:
            if self._finished or _any_sealed(reports.values()):
                break
            reports[broker] = await self._request(broker, UpgradeRequest(hold=True))
        if self._finished or _any_sealed(reports.values()):
            raise _refusal(
                f"there is no upgrade to hold: the cluster uses the formats of liftbridge {__version__} "
                "already, and cannot go back to an earlier release"
            )

    # -- finishing without an operator

    async def run(self) -> None:
        """Finish the upgrade when it is due, and then return. This server has to be an active member."""
        was_open = not self._finished
        logged = ""
        while not self._finished:
            try:
                await self._start_finish_timer()
                await self._finish_if_due()
            except MetadataError as error:
                if error.text != logged:
                    logger.warning("%s", logged := error.text)
            await trio.sleep(POLL_INTERVAL)
        if was_open:
            logger.info("the upgrade to liftbridge %s is finished; a rollback is not possible", __version__)
        for name in (UPGRADE_FILE, *_EARLIER_FILES):
            with suppress(OSError):
                await trio.Path(self._data_dir / name).unlink()

    async def _start_finish_timer(self) -> None:
        """Once all servers run the new release, start the timer for finishing the upgrade.

        If another server has the upgrade on hold, this server records the hold too.
        """
        index = self._state.upgraded_index
        if self._outdated() or index == self._progress.index or self._format >= FeatureLevel.CURRENT:
            return
        held = any(report.held for report in (await self._reports()).values())
        async with self._lock:
            await self._store_progress(_UpgradeProgress(held or self._progress.held, index, time.time()))
        logger.info(
            "all servers run liftbridge %s, and a rollback is possible until the upgrade is finished; "
            "`liftbridge cluster status` shows when that happens",
            __version__,
        )

    async def _finish_if_due(self) -> None:
        own = self._report()
        is_due = self._controller.is_leader and not own.held and not own.remaining_seconds
        if not (is_due or _any_sealed([own])) or self._outdated():
            return
        reports = await self._reports()
        if _any_sealed(reports.values()):
            await self.finish()
        elif self._none_holds(reports) and not _remaining(reports.values()):
            await self._seal(reports, UpgradeRequest(seal=FeatureLevel.CURRENT))
            await self._controller.propose(FinishUpgradeOperation(FeatureLevel.CURRENT))

    def _none_holds(self, reports: dict[str, UpgradeReport]) -> bool:
        """Whether every server has answered that the upgrade is not on hold."""
        return all(each.id in reports and not reports[each.id].held for each in self._brokers())

    # -- requests to the servers

    async def _reports(self) -> dict[str, UpgradeReport]:
        """Return the reports of the upgraded servers that answer, in the order of their ids."""
        upgraded = {each.id for each in self._brokers() if each.feature_level >= FeatureLevel.CURRENT}
        servers = sorted({self._controller.broker, *upgraded})
        responses = await self._requests.ask_all(servers, UPGRADE, UpgradeRequest(), REQUEST_TIMEOUT)
        return answered(responses)

    async def _seal(self, brokers: Iterable[str], request: UpgradeRequest) -> None:
        """Ask the servers to store the new format version, which rules out a rollback."""
        await self._can_finish.wait()
        assert self._migrate is not None
        await self._migrate()
        for broker in brokers:
            if (await self._request(broker, request)).format_version < request.seal:
                raise _refusal("the upgrade was not finished, because an operator has just put it on hold")

    async def _request(self, broker: str, request: UpgradeRequest) -> UpgradeReport:
        report = await self._requests.ask(broker, UPGRADE, request, REQUEST_TIMEOUT)
        if isinstance(report, NoResponse):
            raise _refusal(f"server {broker} does not answer a request about the upgrade; try again")
        if report.error:
            raise _refusal(f"server {broker}: {report.error}")
        return report

    # -- this server

    async def _answer(self, request: UpgradeRequest) -> UpgradeReport:
        """Handle a request to put the upgrade on hold or to store the new format version.

        Returns this server's upgrade status.
        """
        if not (request.hold or request.seal):
            return self._report()  # without the lock, whose holder may wait for the disk
        try:
            async with self._lock:
                if request.hold and self._format < FeatureLevel.CURRENT:
                    await self._store_progress(replace(self._progress, held=True))
                elif request.seal > self._format and (request.override_hold or not self._progress.held):
                    await self._store_format(request.seal)
        except MetadataError as error:
            return UpgradeReport(error=error.text)
        return self._report()

    def _report(self) -> UpgradeReport:
        progress = self._progress
        elapsed = time.time() - progress.since if progress.index == self._state.upgraded_index else 0
        remaining = max(self._delay - elapsed, self._grace_end - trio.current_time(), 0)
        return UpgradeReport(held=progress.held, format_version=self._format, remaining_seconds=remaining)

    async def _follow_level(self, level: int) -> None:
        """Raise the data directory's format version to a feature level, if it is lower."""
        try:
            async with self._lock:
                await self._store_format(max(self._format, level, 1))
        except MetadataError as error:
            logger.error("%s; do not start an earlier release on this directory", error.text)  # noqa: TRY400

    async def _store_format(self, version: int) -> None:
        try:
            await trio.to_thread.run_sync(store_format_version, self._data_dir, version)
        except OSError as error:
            raise _refusal(f"the format version cannot be stored in {self._data_dir}: {error}") from error
        self._format = version

    async def _store_progress(self, progress: _UpgradeProgress) -> None:
        path = self._data_dir / UPGRADE_FILE
        try:
            await trio.to_thread.run_sync(replace_file, path, json.dumps(asdict(progress)).encode())
        except OSError as error:
            raise _refusal(f"{path} cannot be written: {error}") from error
        self._progress = progress


def _read_progress(path: Path) -> _UpgradeProgress:
    try:
        stored = json.loads(path.read_bytes())
        return _UpgradeProgress(bool(stored["held"]), int(stored["index"]), float(stored["since"]))
    except FileNotFoundError:
        return _UpgradeProgress()
    except (OSError, ValueError, KeyError, TypeError) as error:
        logger.warning(
            "%s cannot be read and may have recorded a hold, so the upgrade is held: %s",
            path,
            error,
        )
        return _UpgradeProgress(held=True)


def _any_sealed(reports: Iterable[UpgradeReport]) -> bool:
    """Whether any server has stored the new format version, which rules out a rollback."""
    return any(report.format_version >= FeatureLevel.CURRENT for report in reports)


def _remaining(reports: Iterable[UpgradeReport]) -> float:
    """Return the seconds until the upgrade is due on all servers."""
    return max(report.remaining_seconds for report in reports)


def _refusal(text: str) -> MetadataError:
    return MetadataError(Reason.FAILED_PRECONDITION, text)
