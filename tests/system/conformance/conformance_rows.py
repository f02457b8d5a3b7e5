"""Every documented feature of the original server, as a row: what the tests of this folder are about.

A row has the name of its feature, the version of the original since which it exists, and what is to be seen
from outside. It has a test, which is named after the feature, or a `reason` why one server cannot show it;
`note` tells where this server is meant to be different. `docs/reference/compatibility.md` is written from
these rows and from a run of their tests; test_compatibility_table.py sees to it that rows, tests and table
agree.

What needs several servers is a row of its own where one server shows a part.
"""

from __future__ import annotations

import re
from typing import NamedTuple


class Row(NamedTuple):
    """A feature. `reason` is empty when there is a test."""

    area: str
    feature: str
    since: str
    verified: str
    reason: str = ""
    note: str = ""

    @property
    def test(self) -> str:
        """The name of its test."""
        return "test_" + re.sub(r"[^a-z0-9]+", "_", self.feature.lower()).strip("_")


def _area(name: str, *rows: tuple[str, ...]) -> list[Row]:
    return [Row(name, *row) for row in rows]


_FORWARDED = (
    "[forwarded](../operations/proxies.md#one-address), where the original answers `FAILED_PRECONDITION`"
)

STREAMS = _area(
    "Streams and partitions",
    ("Create a stream", "1.0", "create; `FetchMetadata` lists name, subject, creation time"),
    ("Unique name", "1.0", "create twice: `ALREADY_EXISTS`, with another subject, too"),
    ("Reserved names", "1.8", "create or delete `__cursors`, `__activity`: `INVALID_ARGUMENT`"),
    ("Subject validation", "1.0", "`foo bar`, empty, `a..b`: `INVALID_ARGUMENT`"),
    ("Several streams per subject", "1.0", "two streams on one subject, one NATS message: both store it"),
    ("Wildcard subjects", "1.0", "publish to `foo.a` by NATS: `foo.*` and `foo.>` store it with its subject"),
    (
        "Load-balance group",
        "1.0",
        "two streams in a group, 100 NATS messages: 100 in total; other groups get copies",
    ),
    (
        "Partitions",
        "1.0",
        "3 partitions, publish to each subject by NATS: the right partition stores it; a fourth: none",
        "",
        "partition 0 of a new stream also records [`<subject>.0`](../guides/publish.md#partitioning), "
        "which the original ignores",
    ),
    (
        "Replication factor",
        "1.0",
        "more than the number of servers: `INVALID_ARGUMENT`; -1: all servers; 0: 1",
    ),
    ("Replica placement by load", "1.5", "many streams: about the same number on each server"),
    (
        "Delete a stream",
        "1.0",
        "not in the metadata, directory deleted, subscriber gets `NOT_FOUND`; created again: offsets from 0",
        "",
        "directories are named by the UUID of a stream",
    ),
    ("Per-stream settings", "1.2", "retention of 10 messages on one stream; others keep all"),
    (
        "Pause",
        "1.0",
        "`paused` is true, `FetchPartitionMetadata` and the subscriber get `FAILED_PRECONDITION`",
    ),
    ("Resume by publish", "1.0", "publish with ack: it arrives, `paused` is false, old data is readable"),
    ("ResumeAll", "1.0", "pause two with it, publish to one: both resumed; without it only the one"),
    ("Resume by subscribe", "1.3", "pause, subscribe with resume: delivers"),
    (
        "Auto-pause",
        "1.3",
        "200 ms: paused after that time, not earlier; by `autoPauseTime` and by the setting",
    ),
    ("Auto-pause exemption", "1.3", "active during a subscription, paused after it"),
    ("Pause survives restart", "1.0", "pause, restart: still `paused`; a publish resumes"),
    (
        "Readonly",
        "1.3",
        "publish: `FAILED_PRECONDITION`, `READONLY`; subscribers end: `RESOURCE_EXHAUSTED`; undone: "
        "writable; the same after a pause and after a restart",
        "",
        "NATS and `PublishToSubject` get the negative ack `UNKNOWN` with a reason; the original sends none",
    ),
    (
        "Minimum ISR",
        "1.0, per stream 1.3",
        "fewer in-sync replicas: no ack `ALL`, but `LEADER`; subscribers see nothing new",
        "",
        "a minimum above the number of replicas counts as that number, whereas the original then commits "
        "nothing",
    ),
    (
        "Optimistic concurrency",
        "1.5",
        "expect 0: stored; 0 again: `INCORRECT_OFFSET`; -1: stored; policy `NONE`: `BAD_REQUEST`",
        "",
        "`streams.concurrency.control` sets the default for streams, whereas the original ignores that key. "
        "`PublishToSubject` checks no offset, whereas the original expects offset 0",
    ),
    (
        "Encryption at rest",
        "1.6",
        "a text is not readable in the files, a subscriber gets it; without a key `FAILED_PRECONDITION`",
        "",
        "keys and headers are encrypted, too; with `streams.encryption` the server needs a key to start",
    ),
)

RETENTION = _area(
    "Retention and compaction",
    (
        "Retention by age / messages / bytes",
        "1.0",
        "small segments: the oldest offset rises",
        "",
        "a limit by messages or bytes also shortens segments, and applies as soon as one is full",
    ),
    ("Segment size and age", "1.0", "files appear in the directory of the partition"),
    ("Cleaner interval", "1.0", "a short interval deletes soon, a long one later"),
    (
        "Compaction",
        "1.0",
        "100 messages with 3 keys: few remain, at their offsets; messages without a key stay; subscribing "
        "between them works",
    ),
    ("Compaction parallelism", "1.0", "`compactMaxGoroutines` and its setting are accepted"),
)

PUBLISHING = _area(
    "Publishing",
    (
        "Publish with ack",
        "1.0",
        "with a deadline: an ack with the offset; without one: an empty answer at once",
        "",
        "only an ack from the named stream or its group counts, whereas the original accepts one from any "
        "stream on the subject. The leader [stores the message "
        "itself](../internals/data-path.md#copies-for-nats), regardless of subject mappings in NATS, and "
        "sends it on NATS only if somebody may be listening",
    ),
    (
        "Asynchronous publish",
        "1.2",
        "1000 messages, 1000 responses by correlation id; half-close: clean end",
        "",
        "after a half-close, the server waits up to 30 s for acks instead of 5 s, and reports a missing ack "
        "as an error",
    ),
    ("Asynchronous errors", "1.3", "unknown stream, then a good message on the same call: error, then ack"),
    (
        "Ack policies",
        "1.0",
        "`LEADER` and `ALL` are acked, `NONE` gets no response",
        "",
        "minimum ISR shows how `LEADER` and `ALL` differ",
    ),
    (
        "Publish to subject",
        "1.0",
        "two streams on the subject: stored twice, one ack; no stream and a deadline: `DEADLINE_EXCEEDED`",
    ),
    ("Keys and headers", "1.0", "a subscriber gets both, and the headers `subject` and `reply`"),
    (
        "Correlation id",
        "1.0",
        "the ack has the same one, or none",
        "",
        "over gRPC, it has at most 4,096 bytes",
    ),
    (
        "Ack inbox",
        "1.0",
        "subscribe to it by NATS, publish: an envelope of type 1; `PublishAsync` ignores it",
    ),
    (
        "Reception/commit times in acks",
        "1.3",
        "the reception time is the message's timestamp; the commit time is not earlier",
    ),
    (
        "Plain NATS messages",
        "1.0",
        "value is the payload, no key, headers `subject` and `reply`; never acked",
        "",
        "NATS headers become headers of the message, whereas the original drops them. A message with a "
        "repeated `Nats-Msg-Id` is stored only once",
    ),
    ("Envelope", "1.0", "with and without CRC; with a wrong CRC, length or type: a plain message"),
    (
        "Maximum message size",
        "1.5",
        "limit 1024, 2000 bytes: `INVALID_ARGUMENT`, `BAD_REQUEST`, negative ack `TOO_LARGE`",
    ),
    (
        "Batching",
        "1.0",
        "with `batch.max.time` of 1 s an ack takes that long, unless the batch is full",
    ),
    (
        "Partitioners",
        "1.0",
        "by key, round robin, custom",
        "part of clients: `tests/client/publish/test_client_partitioners.py`; `RoundRobin` begins at a "
        "random partition, where go-liftbridge begins at 0; the partition -2 lets the "
        "server [choose by key](../guides/publish.md#partitioning), where the original has "
        "`NOT_FOUND`; a [keyed stream](../guides/keyed-streams.md#keys-and-partitions) routes partition 0 by "
        "key, and refuses other wrong partitions",
    ),
)

SUBSCRIBING = _area(
    "Subscribing",
    (
        "Subscribe and tail",
        "1.0",
        "handshake, old messages, then new ones",
        "",
        "the server sends [heartbeats](../guides/other-languages.md#heartbeats), but only to a client that "
        "asks for them",
    ),
    (
        "Start positions",
        "1.0",
        "new, offset, earliest, latest, time; beyond the end, below the oldest, negative",
    ),
    (
        "Stop positions",
        "1.4",
        "offset, latest, time: `RESOURCE_EXHAUSTED` after the right message; empty and latest: at once",
    ),
    (
        "Only committed messages",
        "1.0",
        "with too few in-sync replicas nothing is delivered, from any start position",
    ),
    (
        "Read from a replica",
        "1.0",
        "a leader ignores the flag",
    ),
    (
        "Reverse order",
        "26.01.1",
        "offsets descend to the oldest, then the call ends",
        "",
        "field 12 of `SubscribeRequest`; ends with `RESOURCE_EXHAUSTED`",
    ),
    ("Subscribe at any server", "1.0", "a follower delivers the leader's subscription", "", _FORWARDED),
)

METADATA = _area(
    "Metadata, cursors, groups, activity",
    (
        "Cluster metadata",
        "1.0",
        "broker, streams, partitions, leaders, ISR; unknown stream or group: an entry with an error",
    ),
    (
        "Broker list cache",
        "1.0",
        "stop a server: the list stays until the age has passed",
        "",
        "a stopped server leaves the list at once: there is no cache",
    ),
    (
        "Partition metadata",
        "1.3",
        "-1 and -1, then rising; unknown: `NOT_FOUND`",
    ),
    (
        "Creation and event times, readonly flag",
        "1.4",
        "0 at first, set by publish, pause, readonly; the first time stays, the latest changes",
        "",
        "times of pauses and readonly survive restarts",
    ),
    (
        "Load counts per broker",
        "1.7",
        "5 partitions: 5 and 5; paused ones do not count",
        "",
        "counted for each answer, not cached",
    ),
    (
        "Cursors",
        "1.3",
        "none: -1; set 5, fetch 5; set 3, fetch 3; the same after a restart; off: `INTERNAL`",
    ),
    ("Cursor routing", "1.3", "the CRC-32 of the key selects the partition, at any server", "", _FORWARDED),
    (
        "Cursors replication factor",
        "1.8",
        "metadata of `__cursors`: a replica on each server",
    ),
    ("Cursors auto-pause", "1.3", "a short time: `__cursors` is paused; fetch and set still work"),
    (
        "Consumer groups",
        "1.8",
        "two members, 4 partitions: 2 and 2; one leaves: the other has 4",
        "",
        "members keep partitions as far as balance allows; the original assigns all again",
    ),
    (
        "Member expiry",
        "1.8",
        "a member stops polling: the epoch changes, the other member has all partitions",
    ),
    ("Coordinator fail-over", "1.8", "kill the coordinator: another one, with a higher epoch"),
    (
        "Fencing",
        "1.8",
        "subscribe with epoch 2, then 1: `FAILED_PRECONDITION`; 3: the first ends with `OK`",
    ),
    (
        "Durable consumers",
        "1.8",
        "a consumer sets the cursor of its group; the next one continues after it",
    ),
    ("Activity stream", "1.0", "events of create, pause, resume, delete, in order"),
    ("Readonly events", "1.3", "op 4, both ways"),
    (
        "Group events",
        "1.9",
        "ops 5 and 6; `expired` after a timeout",
        "",
        "the id of an event can exceed its Raft index after joins that are committed together",
    ),
)

SERVERS = _area(
    "Cluster",
    (
        "Seed bootstrap",
        "1.0",
        "with the flag it elects itself; without it, it waits for a cluster to join",
    ),
    ("Peer bootstrap", "1.0", "three servers with one list form a cluster"),
    ("Automatic join", "1.0", "a fourth server appears in the metadata"),
    (
        "Two seeds detected",
        "1.0",
        "two seeds of one namespace",
        "",
        "the second seed finds the cluster and joins it",
    ),
    (
        "Namespaces",
        "1.0",
        "two servers with two namespaces on one NATS share neither metadata nor internal streams",
    ),
    ("Durable server id", "1.0", "restart with another id: metadata shows the old one"),
    ("Limited quorum", "1.5", "non-voters do not count"),
    ("Metadata leader fail-over", "1.0", "kill it: creating works again"),
    (
        "Partition leader fail-over",
        "1.0",
        "kill it: another server leads, nothing acked is lost",
        "",
        "the controller detects the dead leader, whereas in the original the followers do",
    ),
    ("ISR shrink and growth", "1.0", "stop a follower: `isr` shrinks, later grows"),
    ("Log truncation by leader epoch", "1.0", "messages that only an isolated leader had are truncated"),
    ("Forwarding", "1.0", "create through every server"),
    (
        "Raft tuning",
        "1.0",
        "the settings are accepted; restart after many operations: state is intact",
    ),
)

SEVERAL = _area(
    "Several servers",
    ("Replication factor of several servers", "1.0", "2: two replicas; 4: `INVALID_ARGUMENT`; -1: three"),
    (
        "Minimum ISR of several servers",
        "1.0, per stream 1.3",
        "a follower is missing: no ack `ALL`, but `LEADER`; subscribers see nothing new until it is back",
    ),
    (
        "Ack policies of several servers",
        "1.0",
        "`ALL` waits for dead followers until they leave the ISR",
    ),
    ("Only committed messages of several servers", "1.0", "messages that followers lack are not delivered"),
    ("Read from a replica of several servers", "1.0", "subscribe on a follower that is in sync"),
    ("Cluster metadata of several servers", "1.0", "three brokers, the same answer from each"),
    ("Partition metadata of several servers", "1.3", "a follower returns that of the leader", "", _FORWARDED),
)

OPERATIONS = _area(
    "Operations and security",
    ("Configuration file, nested or dotted", "1.0", "the same setting in three notations"),
    ("Unknown settings refused", "1.0", "it exits and names the key"),
    (
        "Environment overrides",
        "1.1",
        "`LIFTBRIDGE_PORT` changes the port",
        "",
        "every key has a variable, whose name may also have underscores instead of dots",
    ),
    (
        "CLI flags",
        "1.0, embedded NATS 1.5",
        "each flag and alias; both forms of one, unknown flags, wrong values: it does not start",
    ),
    (
        "Bind and advertised address",
        "1.0",
        "the table of first and second choices, through metadata",
        "",
        "the original tells clients `0.0.0.0` if `host` is that",
    ),
    ("TLS", "1.0", "a client with the CA connects, one without TLS does not"),
    ("Mutual TLS", "1.0", "without a certificate: refused"),
    (
        "ACLs",
        "1.9",
        "each action denied, then granted; a denied message of `PublishAsync` is not stored",
        "",
        "a denied call gets `PERMISSION_DENIED`, whereas the original sends `UNKNOWN` with the same text. "
        "`SetCursor` needs no permission for `__cursors`, because only servers publish there. "
        "`CreateStream` also checks the NATS subject. With `tls.client.authz.groups.enabled`, using the "
        "cursors of a group needs the permission `JoinConsumerGroup` for that group. `PublishAsync` ends "
        "with `UNAUTHENTICATED` when its [token](../operations/security.md#tokens) has expired",
    ),
    (
        "ACL reload",
        "1.9",
        "edit the policy, SIGHUP: the denied call works",
        "",
        "certificates and model, too",
    ),
    ("NATS login, NATS TLS", "1.0, 1.2", "a NATS server with users, one with TLS"),
    (
        "Embedded NATS",
        "1.5",
        "a NATS client connects; the helper of gufo-liftbridge: "
        "`tests/system/clients/test_gufo_liftbridge.py`",
    ),
    (
        "Health service",
        "1.0",
        "`proto.API` is `SERVING`, so is the empty name; unknown ones `NOT_FOUND`",
        "",
        "unlike in the original, the status follows [`/readyz`](../operations/monitoring.md#health-checks), "
        "all other services are known too, and [reflection](../guides/other-languages.md) is offered",
    ),
    ("Logging controls", "1.0, NATS 1.5", "levels change what is printed"),
    (
        "Graceful shutdown",
        "1.0",
        "SIGINT under load: exit 0, everything acked is there",
        "",
        "SIGTERM, too",
    ),
    (
        "Crash recovery",
        "1.0",
        "kill -9: acked messages are there; it starts with damaged and missing index files",
    ),
    ("Telemetry", "26.01.1", "the keys are accepted", "", "telemetry is never sent"),
    (
        "Data directory",
        "1.0",
        "files appear there; the next start finds them",
        "",
        "`liftbridge import` [takes over](../migrating.md) one of the original; a server does not "
        "start on it",
    ),
    (
        "Containers, packages, k8s manifests",
        "various",
        "deployment aids",
        "this server takes their variables, flags and files: `tests/broker/config/test_config_sources.py`",
    ),
    (
        "Benchmark tools",
        "26.01.1",
        "programs that produce and consume",
        "not part of a server: `liftbridge-bench`, see `benchmarks/README.md`",
    ),
)

ROWS: list[Row] = [
    *STREAMS,
    *RETENTION,
    *PUBLISHING,
    *SUBSCRIBING,
    *METADATA,
    *SERVERS,
    *SEVERAL,
    *OPERATIONS,
]

# What the original accepts and this server refuses, with the reason.
REFUSED = (
    (
        "continuing a running subscription after compaction has removed a tombstone or an expired message"
        " that it has not read",
        "the subscriber [would keep a deleted value](../guides/consume.md#when-a-reader-has-to-reload); "
        "it gets `OUT_OF_RANGE`",
    ),
    (
        "a message whose header `Liftbridge-Delay` or `Liftbridge-Deliver-At` names a delay longer than the "
        "retention of its stream, or than its `Nats-TTL`",
        "the [job](queue-protocol.md#delays) would be removed before it is due",
    ),
    (
        "an envelope or a streamed publish request with a protobuf tag or length of more than five bytes; on "
        "NATS, it is stored as a plain message",
        "some protobuf libraries cannot decode it",
    ),
    (
        "a duration without a unit that is too short to be meant, such as `604800`",
        "the number means nanoseconds, and such a short retention would empty every stream",
    ),
    (
        "a configuration value that begins with `!`, `&` or `*` without quotes",
        "YAML would drop the text, so that a secret, for example, would be lost",
    ),
    (
        "stream names with blanks, slashes and control characters",
        "they could not be shown, typed and written in a policy; percent-encode them",
    ),
    (
        "stream subjects under `$SYS`, `$JS`, `$NRG` and the namespace",
        "NATS or the servers act on what is published there",
    ),
    ("an ack inbox that a stream records, with authorization", "a client could write into that stream"),
    (
        "gRPC compression other than gzip and zstd",
        "`UNIMPLEMENTED`. The original refuses all compression",
    ),
)
# Statuses that test_statuses.py has no entry for.
NEEDS_A_CLUSTER: list[str] = [
    "A metadata operation fails with `INTERNAL` and the text `no known metadata leader` if there is no "
    "controller.",
    "`Subscribe`, `SetCursor`, `FetchCursor` and `FetchPartitionMetadata` fail with `FAILED_PRECONDITION` "
    "and the text `Server not partition leader` on a server that is not the leader. Unlike in the original, "
    "this happens only if the call is not [forwarded](../operations/proxies.md#one-address).",
    "`FetchConsumerGroupAssignments` fails with `FAILED_PRECONDITION` if another server coordinates the "
    "group and the call is not forwarded.",
    "A forwarded call fails with `UNAVAILABLE` if the leader or the coordinator cannot be reached.",
    "A server that is [cut off](../operations/failures.md#without-a-majority), or cannot confirm its "
    "answer, responds with `UNAVAILABLE` where the original answers from stale state. This applies to "
    "`Subscribe`, `FetchPartitionMetadata`, `FetchMetadata` with names, and the calls for cursors and "
    "assignments.",
    "`Subscribe` with both `readISRReplica` and a group fails with `INVALID_ARGUMENT` on a server that is "
    "not the leader.",
    "A metadata operation fails with `INTERNAL` if forwarding or committing it has failed or timed out.",
]
