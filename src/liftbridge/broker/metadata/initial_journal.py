"""Creates the first metadata journal of a server, for a new cluster or one that it joins.

An outdated journal can be replaced (`replace_journal`). The server then becomes a new Raft node, because the
votes and acknowledgments of the old node are unknown. It rejoins its cluster and gets the metadata from the
other servers. The old files are kept beside the new ones.

Invariants:
- The journal exists before the data directory is marked as belonging to the cluster. A marked directory
  without a journal has lost it, and is never mistaken for a new one.
- The file `refill` exists from before the journal of a joining server is created until the server has
  registered. The cluster therefore learns that the local replicas may be incomplete, even after a crash.
"""

from __future__ import annotations

import logging
import secrets
import shutil
import uuid
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from itertools import count
from pathlib import Path

from liftbridge.broker.datadir.identity import METADATA_DIRECTORY, DataDirectory, DataDirectoryError
from liftbridge.broker.metadata.journal import JournalError, MetadataJournal
from liftbridge.broker.metadata.journal_format import journal_path
from liftbridge.core.metadata.operations import FinishUpgradeOperation
from liftbridge.core.metadata.state import ClusterState
from liftbridge.core.raft import (
    EntryKind,
    RaftLogEntry,
    RaftMembership,
    RaftStateSnapshot,
    SnapshotMeta,
    encode_members,
)
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.util.durable_files import replace_file, sync_directory

REFILL_FILE = "refill"
DAMAGED_METADATA = "its metadata was damaged"
_NEW_DIRECTORY = "metadata.new"
_OLD_DIRECTORY = "metadata.replaced"

logger = logging.getLogger("liftbridge.cluster")


class BootstrapError(Exception):
    """The server cannot create or join a cluster. The text has the reason and the remedy."""


@dataclass(frozen=True)
class NewClusterDecision:
    """The bootstrap decision to create a cluster. It gets a new id if `cluster_id` is None."""

    cluster_id: uuid.UUID | None = None


@dataclass(frozen=True)
class JoinClusterDecision:
    """The bootstrap decision to join the cluster that `servers` belong to."""

    cluster_id: uuid.UUID
    servers: tuple[str, ...]


def new_node_id() -> int:
    return secrets.randbelow(2**64 - 1) + 1


def create_initial_journal(data: DataDirectory, decision: NewClusterDecision | JoinClusterDecision) -> None:
    """Create the journal of a server that creates or joins a cluster. This blocks.

    Raises BootstrapError.
    """
    joins_again = isinstance(decision, JoinClusterDecision) and decision.cluster_id == data.cluster_id
    if data.cluster_id is not None and not joins_again:
        raise BootstrapError(
            f"{data.path / METADATA_DIRECTORY} holds no metadata, but this server belongs to cluster "
            f"{data.cluster_id}; restore the directory from a copy. If there is no copy, keep the "
            "directory, start this server with another --data-dir, and copy the old streams with "
            "`liftbridge log restore`"
        )
    node_id = new_node_id()
    entries = []
    if isinstance(decision, NewClusterDecision):
        cluster_id = decision.cluster_id or uuid.uuid4()
        logger.info("creating cluster %s in %s", cluster_id, data.path)
        members = encode_members(RaftMembership(voters=frozenset({node_id})))
        entries.append(RaftLogEntry(1, 1, EntryKind.MEMBERS, members))
        # A new cluster has no previous release to roll back to, so it starts at the latest feature level.
        entries.append(
            RaftLogEntry(2, 1, EntryKind.COMMAND, FinishUpgradeOperation(FeatureLevel.CURRENT).encode())
        )
    else:
        cluster_id = decision.cluster_id
        logger.info("joining cluster %s of %s", cluster_id, ", ".join(decision.servers))
        reason = DAMAGED_METADATA if joins_again else "its data directory was empty"
        _expect_refill(data, reason, only_metadata=joins_again)
    try:
        MetadataJournal.create(data.path / METADATA_DIRECTORY, cluster_id, node_id, entries=entries).close()
        data.join_cluster(cluster_id)
    except (JournalError, DataDirectoryError) as error:
        raise BootstrapError(str(error)) from error


def create_journal_from(directory: Path, state: ClusterState, cluster_id: uuid.UUID, node_id: int) -> None:
    """Create the journal of a cluster of one that begins with `state`. Raises JournalError, OSError."""
    members = RaftMembership(voters=frozenset({node_id}))
    first = RaftLogEntry(1, 1, EntryKind.MEMBERS, encode_members(members))
    with closing(MetadataJournal.create(directory, cluster_id, node_id, entries=[first])) as journal:
        journal.install(RaftStateSnapshot(SnapshotMeta(state.applied_index, 1, members), state.snapshot()))
    # If the snapshot were damaged, a server would fall back to this file and start with an empty state.
    journal_path(directory, 0).unlink()
    sync_directory(directory)


def replace_journal(data: DataDirectory, reason: str, *, only_metadata: bool = False) -> Path:
    """Replace the journal with an empty one for a new Raft node of the same cluster. This blocks.

    `reason` is shown in later log messages, and `only_metadata` says that it does not concern the logs.
    Returns the directory of the old files. Raises BootstrapError.
    """
    cluster_id = data.cluster_id
    assert cluster_id is not None, "only a member has a journal to replace"
    try:
        _expect_refill(data, reason, only_metadata=only_metadata)
        return swap_metadata(data, lambda new: MetadataJournal.create(new, cluster_id, new_node_id()).close())
    except (JournalError, OSError) as error:
        text = f"the metadata in {data.path / METADATA_DIRECTORY} cannot be replaced: {error}"
        raise BootstrapError(text) from error


def swap_metadata(data: DataDirectory, create: Callable[[Path], None]) -> Path:
    """Replace the metadata directory with one that `create` makes. Returns the directory of the old files."""
    present = data.path / METADATA_DIRECTORY
    new = data.path / _NEW_DIRECTORY
    names = (f"{_OLD_DIRECTORY}-{number}" for number in count(1))
    old = next(data.path / name for name in names if not (data.path / name).exists())
    shutil.rmtree(new, ignore_errors=True)
    create(new)
    present.rename(old)
    new.rename(present)
    sync_directory(data.path)
    return old


def finish_replacement(data: DataDirectory) -> None:
    """Finish or undo a replacement that a crash has interrupted. This blocks. Raises OSError."""
    present = data.path / METADATA_DIRECTORY
    new = data.path / _NEW_DIRECTORY
    if not new.exists():
        return
    if present.exists():
        shutil.rmtree(new)
    else:
        new.rename(present)
    sync_directory(data.path)


def expected_refill(data: DataDirectory) -> str:
    """Return why the local replicas may be incomplete, as stored in the file `refill`, or "" without it."""
    try:
        return (data.path / REFILL_FILE).read_text(errors="replace") or "its data directory was replaced"
    except FileNotFoundError:
        return ""


def refill_known(data: DataDirectory) -> None:
    """Remove the `refill` marker once the cluster has been notified. This blocks. Raises OSError."""
    (data.path / REFILL_FILE).unlink(missing_ok=True)
    sync_directory(data.path)


def _expect_refill(data: DataDirectory, reason: str, *, only_metadata: bool) -> None:
    # The manifest still shows whether the logs have lost anything with the metadata.
    if not (only_metadata and data.manifest.is_intact):
        replace_file(data.path / REFILL_FILE, reason.encode())
