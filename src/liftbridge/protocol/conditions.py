"""The conditions that `cluster status` reports, each with its scope, severity, text and remedy.

The code that detects a condition reports its member of `StatusCondition`, with a reason that has the details.
The status and the console (`admin/health.py`), the metrics and docs/reference/conditions.md follow from the
table. To programs, a condition is the `cause` of a problem or risk, which is its name in lower case.

Invariants:
- A condition is never renamed or given another meaning.
- A client must expect causes that it does not know, because the server may be newer.
- A condition of a server or partition is never a note, because such a client counts it as a problem.
- A condition of a partition whose name begins with `MIRROR_` is a warning, and no other is about a mirror.
"""

from __future__ import annotations

import enum


class Scope(enum.Flag):
    """What can have a condition. The status lists the last two as risks."""

    SERVER = enum.auto()
    PARTITION = enum.auto()
    PLACEMENT = enum.auto()
    WORK = enum.auto()


class Severity(enum.Enum):
    """What a condition means for `cluster status`. A partition that fails is always waited for."""

    FAULT = enum.auto()  # the cluster is unhealthy, and `--wait` waits for the condition to end
    # The cluster is unhealthy, but `--wait`, as in a rolling restart, goes on. These conditions report past
    # events, or depend on the load, a clock, another cluster, or a bug whose fix takes a rolling restart.
    WARNING = enum.auto()
    NOTE = enum.auto()  # the cluster is healthy, because this may be intended, or is up to an application


SERVER, PARTITION, PLACEMENT, WORK = Scope
FAULT, WARNING, NOTE = Severity

_CHECK_DISK = "check the disk, and what else uses it"
_CORRECT_FILE = "the old one stays in force until the file is corrected"
_RECREATE = "promote the mirror to keep its messages, or delete it and create it again"
_REBALANCE = "run `liftbridge cluster rebalance`"


@enum.unique
class StatusCondition(enum.Enum):
    """A condition that the status reports.

    Attributes:
        label: the `cause` in responses, JSON and metrics.
        text: a phrase that can follow "has", as in "2 partitions have damaged messages".
        remedy: the advice of a report that has none of its own. It is empty if the condition can end by
            itself, or if only the report can say what to do.
    """

    def __init__(self, scope: Scope, severity: Severity, text: str, remedy: str = "") -> None:
        self.label = self.name.lower()
        self.scope = scope
        self.severity = severity
        self.text = text
        self.remedy = remedy

    # fmt: off
    SILENT = (SERVER, FAULT, "not answered the request for its status",
        "start the server. If it runs, check the network and its log")
    NOT_JOINED = SERVER, FAULT, "a bootstrap peer that has never joined", "start the peer, or check its log"
    NO_CONTROLLER = (SERVER, FAULT, "no connection to a controller with a majority",
        "check the network between the servers")
    UNREACHABLE = SERVER, FAULT, "a peer that it cannot reach"
    LINK_REFUSED = SERVER, FAULT, "a peer whose security settings rule out a link"
    NETWORK_SLOW = (SERVER, FAULT, "much slower requests than the other servers",
        "check its network and its processors")
    CLOCK_SKEW = (SERVER, WARNING, "a clock that differs from those of most other servers",
        "synchronize the clocks of all servers, for example with NTP")
    TASK_FAILED = (SERVER, WARNING, "a task that has failed with an unexpected error",
        "the server keeps running; report this bug with the traceback from its log")
    POLICY_REFUSED = SERVER, FAULT, "a new policy that it cannot use", _CORRECT_FILE
    TOKENS_REFUSED = SERVER, FAULT, "a new token file that it cannot use", _CORRECT_FILE
    CERTIFICATE_REFUSED = SERVER, FAULT, "a new certificate that it cannot use", _CORRECT_FILE
    MIRROR_SOURCES = SERVER, FAULT, "a file of mirror sources that it cannot use", "correct the file"

    NATS_DOWN = (SERVER | PARTITION, FAULT, "no connection to NATS",
        "check NATS. gRPC publishes go on, except to subjects and load-balance groups")
    NATS_REFUSED = SERVER | PARTITION, FAULT, "subjects that NATS refuses"
    NATS_PATH = (SERVER, FAULT, "no path through NATS from another server",
        "check the routes between the NATS servers")
    NATS_GAP = SERVER, WARNING, "a recent period in which it may have missed messages from NATS"
    NATS_SLOW_SUBSCRIBER = (SERVER, WARNING, "acks that NATS takes too slowly",
        "look for a NATS publisher that does not read its acks, which NATS lists first under "
        "`/connz?sort=pending` on its monitoring port")
    NATS_COPIES_BEHIND = (SERVER, WARNING, "copies for NATS subscribers that are more than ten seconds late",
        "if NATS works, look for a slow subscriber, which NATS lists first under `/connz?sort=pending` on "
        "its monitoring port")
    NATS_COPIES_LOST = (SERVER, WARNING, "recent messages that it could not copy to NATS",
        "subscribers have to read the stream, unless retention or damage has removed them")

    DISK_FULL = SERVER | PARTITION, FAULT, "a full disk", "free some space"
    DISK_FAILED = SERVER, FAULT, "a disk on which a test write has failed", "check the disk"
    DISK_STUCK = SERVER, FAULT, "a disk that finishes no write", _CHECK_DISK
    DISK_SLOW = SERVER, FAULT, "a slow disk", _CHECK_DISK
    METADATA_FAILED = (SERVER, FAULT, "a metadata journal that has failed",
        "repair the disk or free space on it, and the server recovers by itself; if the journal is damaged, "
        "restart the server")
    WRITE_AHEAD_LOST = (SERVER, WARNING, "a write-ahead log that it could not replay completely",
        "after a power failure or in a snapshot, partitions without another replica may lack their last "
        "acked messages, so publish those again, and check the disk")
    MESSAGES_TRUNCATED = (SERVER, WARNING, "recently truncated messages that their leaders lack",
        "the log of this server says where they are kept")
    FILLING = SERVER, FAULT, "replicas that are still being copied from other servers"
    COPY_KEPT = SERVER, FAULT, "a former replica that it keeps until the remaining ones are verified"
    NOT_ERASED = SERVER, FAULT, "messages that it could not erase yet"
    DELETIONS_KEPT = (SERVER, FAULT, "tombstones that stay on disk until absent replicas are in sync",
        "start those servers, or remove them from the cluster")
    QUEUE_BLOCKED = SERVER, FAULT, "a queue that is blocked", "see `liftbridge queue describe`"
    JOBS_LOST = (SERVER, FAULT, "a queue whose jobs retention has removed before they were done",
        "add workers, raise the retention, or delete the queue if it is not used")
    DELAY_BEYOND_RETENTION = (SERVER, FAULT, "jobs that are removed before they are due",
        "raise the retention of the stream, or the Nats-TTL of the jobs")

    NO_LEADER = PARTITION, FAULT, "no leader", "start the servers that have its replicas"
    ELECTION_WAITS = (PARTITION, FAULT, "no leader until its logs are compared",
        "start the servers that the election waits for")
    TOO_FEW_IN_SYNC = PARTITION, FAULT, "too few replicas in sync to commit messages"
    KEY_MISSING = PARTITION, FAULT, "an encrypted log whose key the server lacks"
    LOG_UNREADABLE = PARTITION, FAULT, "a log that cannot be opened"
    WRITE_FAILED = PARTITION, FAULT, "a log in which a write or sync has failed"
    TOO_MANY_FILES = (PARTITION, FAULT, "a server that has run out of file descriptors",
        "raise the limit of open files (ulimit -n)")
    LOG_DAMAGED = PARTITION, FAULT, "damaged messages"
    REPLICAS_DIFFER = PARTITION, FAULT, "replicas that differ"
    IDS_FORGOTTEN = (PARTITION, WARNING, "forgotten message ids",
        "raise the limit, or shorten the dedup window of the stream")
    MIRROR_UNREACHABLE = PARTITION, WARNING, "a source that cannot be read"
    MIRROR_REFUSED = PARTITION, WARNING, "no login at the source"
    MIRROR_SOURCE_GONE = PARTITION, WARNING, "a source that was deleted", _RECREATE
    MIRROR_DIVERGED = PARTITION, WARNING, "messages that the source has lost or deleted", _RECREATE
    MIRROR_STOPPED = PARTITION, WARNING, "stopped copying the source"
    MIRROR_STATE_STALE = PARTITION, WARNING, "consumer state that is not copied"
    MIRROR_BEHIND = PARTITION, WARNING, "a lag behind the source that does not shrink"

    ZONE_SHARED = PLACEMENT, WARNING, "partitions with too many replicas in one zone", _REBALANCE
    MACHINE_SHARED = PLACEMENT, NOTE, "partitions with too many replicas on one machine", _REBALANCE
    FEW_ZONES = PLACEMENT, NOTE, "too few zones to spread the replicas", f"add another zone and {_REBALANCE}"
    FEW_MACHINES = (PLACEMENT, NOTE, "too few machines to spread the replicas",
        f"add another machine and {_REBALANCE}")
    FEW_REPLICAS = (PLACEMENT, NOTE, "partitions that need all their replicas to commit messages",
        "add replicas beyond minIsr with `liftbridge cluster replicas STREAM COUNT`")
    ONE_REPLICA = PLACEMENT, NOTE, "several servers, but streams with one replica", "add replicas"
    MAJORITY = (PLACEMENT, NOTE, "half of its voters or more in one zone or on one machine",
        "spread the servers over three zones or machines")
    ZONE_UNKNOWN = PLACEMENT, NOTE, "servers with and without a zone", "set clustering.zone on every server"

    NO_WORKER = WORK, NOTE, "waiting jobs and no worker", "start a worker"
    JOBS_DYING = WORK, NOTE, "jobs that keep dying", "`liftbridge queue dead` shows why"
    NO_MEMBER = WORK, NOTE, "unread messages and no member", "start a member"
    # fmt: on


def conditions_of(scope: Scope) -> dict[str, StatusCondition]:
    """Return the conditions of a scope by their labels, in the order of the table."""
    return {each.label: each for each in StatusCondition if scope in each.scope}
