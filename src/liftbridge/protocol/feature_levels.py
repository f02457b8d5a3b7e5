"""The feature levels, and the release that introduced each.

A level stands for everything that a release added to the metadata, the data directory and the messages
between servers. `core/metadata/features.py` has the rules by which a cluster raises its level.

A level has one name for each thing that depends on it, so that a check says what it is about. Python makes
the later names aliases of the first, so a level is printed as its number.

Invariants:
- The number of a name never changes after its release, except for `CURRENT` and `MINIMUM`.
- A server serves only while at least `MINIMUM` is in effect. Lower levels therefore matter only to code that
  replays old operations or reads old formats, and only the names that such code needs are listed.
"""

from __future__ import annotations

from enum import IntEnum


class FeatureLevel(IntEnum):
    """What a server must know to take part in a cluster."""

    # Before the first release.
    BASE = 0

    # Release 0.1.0.
    MAINTENANCE = 1  # draining and removing servers, adding and moving partitions

    # Release 0.2.0, which has two levels.
    LOG_COMPARISON = 2  # a replica that was down leads only after the logs have been compared
    DELETION_NOTES = 2  # the metadata keeps more than the UUID of a deleted stream
    TOMBSTONES = 2  # streams have the setting `compact_tombstones`
    REVISIONS = 2  # a server notices that its directory is outdated, or that its cluster was replaced
    STREAM_EDITS = 3  # streams can be edited and purged

    # Release 0.3.0.
    MIRRORS = 4
    ERASURES = 4
    DEDUPLICATION = 4
    NATS_ACKS = 4
    SEVERAL_SUBJECTS = 4
    MEMBER_INSTANCES = 4  # a consumer can replace a member with the same id
    RETURNING_BROKERS = 4  # a removed server can register again

    # Release 0.4.0.
    EXPLICIT_UPGRADE = 5  # only `FinishUpgradeOperation` raises the level, and directories have a format
    STREAM_STATE = 5  # mirrors copy the settings and the consumer state of their sources
    NATS_SUBJECTS = 5  # streams have the settings `nats_plain` and `nats_zero_suffix`
    SHRINKING = 5  # removing a server may shrink an internal stream below its minimum ISR

    # Release 0.5.0.
    KEYED_STREAMS = 6
    ERASED_IDS = 6  # the metadata remembers the ids of erased messages
    TOPOLOGY = 6  # the metadata has the machine and the fitness of each server

    # Release 0.6.0.
    MANIFEST = 7  # every server keeps a manifest, and the cluster can give up lost offsets
    DELETIONS = 7  # replicas agree on the removal of deletions, and whole keys can be erased
    NATS_COPIES = 7  # streams have the setting `nats_copies`
    KEY_FENCE = 7  # a stream can refuse misplaced keys before it becomes keyed

    # Release 0.7.0.
    LANES = 8  # streams remember their earlier partition counts
    HANDOVER = 8  # members of consumer groups keep revoked partitions until they release them
    GAPS = 8  # the metadata has the gaps of partitions

    # Release 0.8.0.
    GROUPS = 9  # consumer groups have work timeouts, batched changes of members, and skipped messages
    IMPAIRMENTS = 9  # a server that is slow or cannot store messages leaves the in-sync replicas

    # Release 0.9.0.
    DURABILITY = 10  # streams have the setting `durability`
    ERASURE_HISTORY = 10  # a partition keeps all of its erasures, also those of keys that no replica has
    IMPAIRED_TRANSFER = 10  # an impaired server transfers its leaderships, so its registration moves none

    # Release 0.10.0.
    SAFE_DEFAULTS = 11  # commits need a majority, new streams can grow, and no age limit is implied
    QUEUE_SETTINGS = 11  # the metadata has the settings that operators give to queues
    STORED_PARTS = 11  # servers forward published messages in their stored form
    RECORDED_COPIES = 11  # every leader can confirm that it has stored the NATS copies of other streams
    STORED_ACCESS = 11  # the metadata has tokens and grants
    GROUP_PATTERNS = 11  # members of groups can read patterns, and streams have the index of their creation

    # The level of this version.
    CURRENT = 11
    # The lowest level at which this version serves.
    MINIMUM = 10

    def __str__(self) -> str:
        """Return the number, where Python 3.10 would return the first name of the level."""
        return str(self.value)


# The release that supports each level as its highest.
_RELEASES = {
    1: "0.1.0",
    3: "0.2.0",
    4: "0.3.0",
    5: "0.4.0",
    6: "0.5.0",
    7: "0.6.0",
    8: "0.7.0",
    9: "0.8.0",
    10: "0.9.0",
    11: "0.10.0",
}


def first_release_with(level: int) -> str:
    """Return the version of the first release that supports a level, or "" for a future one."""
    return next((version for supported, version in _RELEASES.items() if supported >= level), "")
