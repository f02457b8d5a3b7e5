"""Describes the state of a rolling upgrade, for `liftbridge cluster` and the console."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING

from liftbridge.admin.formatting import listed, plain

if TYPE_CHECKING:
    from liftbridge.client import BrokerStatus, UpgradeStatus


def upgrade_document(upgrade: UpgradeStatus) -> dict[str, object]:
    finish_time = None if upgrade.finish_time is None else f"{upgrade.finish_time:%Y-%m-%dT%H:%M:%SZ}"
    return asdict(upgrade) | {
        "rollback_version": upgrade.rollback_version or None,
        "finish_time": finish_time,
    }


def describe_versions(brokers: Sequence[BrokerStatus]) -> str:
    """Return a sentence, without its full stop, that lists which servers run which release."""
    by_version: dict[str, list[str]] = {}
    for broker in sorted(brokers, key=lambda broker: broker.id):
        by_version.setdefault(plain(broker.version), []).append(broker.id)
    if len(by_version) == 1:
        subject = "The server runs" if len(brokers) == 1 else "All servers run"
        return f"{subject} version {next(iter(by_version))}"
    return "Versions: " + "; ".join(f"{version} on {listed(ids)}" for version, ids in by_version.items())


def describe_upgrade(upgrade: UpgradeStatus) -> Iterator[str]:
    """Yield sentences that describe an unfinished upgrade."""
    if upgrade.outdated:
        verb = "runs" if len(upgrade.outdated) == 1 else "run"
        yield f"An upgrade is under way: {listed(upgrade.outdated)} {verb} an older version than others."
    if upgrade.rollback_version:
        yield f"A rollback to version {plain(upgrade.rollback_version)} is still possible."
    else:
        yield "The upgrade is being finished, and a rollback is not possible."
    if upgrade.held:
        yield "The upgrade is held until `liftbridge cluster upgrade finish`."
    elif upgrade.finish_time is not None and upgrade.rollback_version:
        yield (
            f"The upgrade finishes at {upgrade.finish_time:%Y-%m-%d %H:%M} UTC if all servers are running. "
            "`liftbridge cluster upgrade finish` finishes it now, and `liftbridge cluster upgrade hold` "
            "keeps it open."
        )
    if upgrade.disabled:
        yield f"Off until the upgrade is finished: {plain('; '.join(upgrade.disabled))}."
