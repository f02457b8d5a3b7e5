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
    "The call is [forwarded](../operations/proxies.md#one-address) to the leader, whereas the original "
    "answers `FAILED_PRECONDITION`."
)

STREAMS = _area(
    "Streams and partitions",
    (
        "Create a stream",
        "1.0",
        "After a stream is created, `FetchMetadata` lists its name, subject and creation time.",
    ),
    (
        "Unique name",
        "1.0",
        "Creating a second stream with the same name fails with `ALREADY_EXISTS`, even if its subject "
        "differs.",
    ),
    (
        "Reserved names",
        "1.8",
        "Creating or deleting `__cursors` or `__activity` fails with `INVALID_ARGUMENT`.",
    ),
    (
        "Subject validation",
        "1.0",
        "Creating a stream with an empty or malformed subject, such as `foo bar` or `a..b`, fails with "
        "`INVALID_ARGUMENT`.",
    ),
    (
        "Several streams per subject",
        "1.0",
        "Two streams have the same subject, and both store a NATS message that is published to it.",
        "",
        "The streams can store gRPC messages "
        "[in different orders](../guides/publish.md#order-across-nats-and-grpc), "
        "because each gets those of the other as copies after their commit.",
    ),
    (
        "Wildcard subjects",
        "1.0",
        "Streams on `foo.*` and `foo.>` both store a NATS message sent to `foo.a`. The stored message keeps "
        "the subject `foo.a`.",
    ),
    (
        "Load-balance group",
        "1.0",
        "Two streams in one group share 100 NATS messages, so that each message is stored once. A stream "
        "outside the group stores all 100.",
    ),
    (
        "Partitions",
        "1.0",
        "Each of three partitions stores the NATS message sent to its own subject. A message sent to the "
        "subject of a fourth partition is not stored.",
        "",
        "Partition 0 of a new stream also records [`<subject>.0`](../guides/publish.md#partitioning), which "
        "the original ignores.",
    ),
    (
        "Replication factor",
        "1.0",
        "A factor above the number of servers fails with `INVALID_ARGUMENT`. A factor of -1 puts a replica "
        "on every server.",
        "",
        "A factor of 0 means [three replicas](../operations/cluster.md#three-copies), or as many as there "
        "are servers until more join, whereas the original creates one replica.",
    ),
    (
        "Replica placement by load",
        "1.5",
        "Twelve streams with two replicas each are created on three servers. Every server holds eight "
        "replicas and leads four.",
    ),
    (
        "Delete a stream",
        "1.0",
        "Deleting a stream removes its metadata and directory, and ends its subscription with `NOT_FOUND`. "
        "A new stream with the same name starts at offset 0.",
        "",
        "A stream's directory is named after the stream's UUID.",
    ),
    (
        "Per-stream settings",
        "1.2",
        "A stream with a retention limit of 10 messages keeps the last 10 of 15. Another stream on the same "
        "server keeps all 15.",
    ),
    (
        "Pause",
        "1.0",
        "The metadata reports a paused partition as `paused`. Its subscriptions and "
        "`FetchPartitionMetadata` fail with `FAILED_PRECONDITION`.",
    ),
    (
        "Resume by publish",
        "1.0",
        "A gRPC publish to a paused partition is acked and clears `paused`. The old and the new message can "
        "both be read.",
    ),
    (
        "ResumeAll",
        "1.0",
        "If two partitions are paused with `resumeAll`, a publish to one resumes both. Without the flag, "
        "only that partition resumes.",
    ),
    (
        "Resume by subscribe",
        "1.3",
        "A subscription with `resume` set resumes a paused partition and receives its messages.",
    ),
    (
        "Auto-pause",
        "1.3",
        "With an auto-pause time of 200 ms, an idle partition pauses, but not before that time has passed. "
        "The test sets the time per stream (`autoPauseTime`) and per server (`streams.auto.pause.time`).",
    ),
    (
        "Auto-pause exemption",
        "1.3",
        "With `autoPauseDisableIfSubscribers`, an idle partition stays active while it has a subscriber. It "
        "pauses after the subscription ends.",
    ),
    (
        "Pause survives restart",
        "1.0",
        "Paused partitions are still `paused` after a restart, and a publish resumes them.",
    ),
    (
        "Readonly",
        "1.3",
        "On a readonly partition, `Publish` fails with `FAILED_PRECONDITION`, `PublishAsync` reports "
        "`READONLY`, and subscriptions end with `RESOURCE_EXHAUSTED`. The flag survives a pause and a "
        "restart, and clearing it allows writes again.",
        "",
        "NATS publishers and `PublishToSubject` get the negative ack `UNKNOWN` with a reason, whereas the "
        "original sends no ack.",
    ),
    (
        "Minimum ISR",
        "1.0, per stream 1.3",
        "With too few in-sync replicas (ISR), a publish is not acked, and subscribers receive nothing new.",
        "",
        "The policy `LEADER` waits for the commit too, and from three replicas on, the minimum is at least a "
        "majority. A stream with the durability `standard` behaves like the original in both respects. A "
        "minimum above the number of replicas is lowered to that number, whereas the original then "
        "commits nothing.",
    ),
    (
        "Optimistic concurrency",
        "1.5",
        "A publish that expects offset 0 is stored the first time and gets `INCORRECT_OFFSET` the second "
        "time, while an expected offset of -1 skips the check. The ack policy `NONE` is refused with "
        "`BAD_REQUEST`.",
        "",
        "`streams.concurrency.control` sets the default for streams, whereas the original ignores that key. "
        "`PublishToSubject` checks no offset, whereas the original expects offset 0.",
    ),
    (
        "Encryption at rest",
        "1.6",
        "A subscriber can read a published text, but no data file contains it in clear. Creating an "
        "encrypted stream on a server without an encryption key fails with `FAILED_PRECONDITION`.",
        "",
        "Message keys and headers are encrypted too. With `streams.encryption` set, the server does not "
        "start without an encryption key.",
    ),
)

RETENTION = _area(
    "Retention and compaction",
    (
        "Retention by age / messages / bytes",
        "1.0",
        "A stream with one message per segment loses its oldest messages once it exceeds its limit. The "
        "test tries each of the three limits.",
        "",
        "A stream has no age limit unless it or the configuration sets one, whereas the original's default "
        "is seven days. A limit on messages or bytes also makes segments smaller, and is applied as soon as "
        "a segment is full.",
    ),
    (
        "Segment size and age",
        "1.0",
        "A new segment file appears in the partition's directory when the current one reaches its maximum "
        "size or age.",
    ),
    (
        "Cleaner interval",
        "1.0",
        "Two streams exceed the same retention limit. The one with a cleaner interval of 10 ms is trimmed, "
        "while the one with an interval of a day still has every message.",
    ),
    (
        "Compaction",
        "1.0",
        "Of 100 messages, only the latest for each of three keys and those without a key remain, at their "
        "original offsets. A subscription can start or stop at an offset that was removed.",
    ),
    (
        "Compaction parallelism",
        "1.0",
        "The server accepts the stream option `compactMaxGoroutines` and the setting "
        "`streams.compact.max.goroutines`.",
    ),
)

PUBLISHING = _area(
    "Publishing",
    (
        "Publish with ack",
        "1.0",
        "A `Publish` call with a deadline returns an ack with the message's offset. A call without a "
        "deadline returns an empty response at once.",
        "",
        "Only an ack from the named stream or its group counts, whereas the original accepts one from any "
        "stream on the subject. The leader stores the message itself, regardless of subject mappings in NATS "
        "and even while NATS is down. NATS gets a "
        "[copy](../guides/publish.md#copies-for-nats) only after the "
        "commit, and only if somebody may be listening. The copy has no `ackInbox`, `correlationId` or "
        "`ackPolicy`.",
    ),
    (
        "Asynchronous publish",
        "1.2",
        "Each of 1,000 messages on one `PublishAsync` call gets a response with its correlation id. The "
        "call ends cleanly after the client closes its sending side (a half-close).",
        "",
        "After a half-close, the server waits up to 30 s for acks instead of 5 s, and reports a missing ack "
        "as an error.",
    ),
    (
        "Asynchronous errors",
        "1.3",
        "A message for an unknown stream gets an error response. The `PublishAsync` call stays open, and "
        "the next valid message is acked.",
    ),
    (
        "Ack policies",
        "1.0",
        "Messages with the policy `LEADER` or `ALL` are acked. Messages with `NONE` are stored without an "
        "ack.",
        "",
        "`LEADER` works like `ALL`, unless the stream has the durability `standard`.",
    ),
    (
        "Publish to subject",
        "1.0",
        "Both streams on a subject store the message, and `PublishToSubject` returns one ack. If no stream "
        "records the subject, a call with a deadline fails with `DEADLINE_EXCEEDED`.",
        "",
        "NATS subscribers can get the message before the copy of an earlier `Publish`. Without an ack, a "
        "later `Publish` can [overtake it](../guides/publish.md#order-across-nats-and-grpc) "
        "if NATS needs more than "
        "0.9 s to deliver it.",
    ),
    (
        "Keys and headers",
        "1.0",
        "A subscriber receives the key and the headers of a message, plus the headers `subject` and `reply` "
        "that the server adds.",
    ),
    (
        "Correlation id",
        "1.0",
        "An ack has the correlation id of its message, or none if the message had none.",
        "",
        "Over gRPC, a correlation id can have at most 4,096 bytes.",
    ),
    (
        "Ack inbox",
        "1.0",
        "A NATS subscriber to the subject in `ackInbox` receives the ack as an envelope of type 1. "
        "`PublishAsync` ignores that field.",
        "",
        "Only the named stream acks a `Publish` there, whereas in the original every stream on the subject "
        "does.",
    ),
    (
        "Reception/commit times in acks",
        "1.3",
        "The reception time in an ack equals the timestamp of the stored message. The commit time is never "
        "earlier than the reception time.",
    ),
    (
        "Plain NATS messages",
        "1.0",
        "The payload of a plain NATS message is stored as the value, with no key and with the headers "
        "`subject` and `reply`. The message is not acked, even if it has a reply subject.",
        "",
        "NATS headers become headers of the message, whereas the original drops them. A message with a "
        "repeated `Nats-Msg-Id` is stored only once.",
    ),
    (
        "Envelope",
        "1.0",
        "The server decodes an envelope with or without a CRC. An envelope with a wrong CRC, length or type "
        "is stored as a plain message.",
    ),
    (
        "Maximum message size",
        "1.5",
        "With a limit of 1,024 bytes, a message of 2,000 bytes is refused. `Publish` fails with "
        "`INVALID_ARGUMENT`, `PublishAsync` reports `BAD_REQUEST`, and `PublishToSubject` and NATS "
        "publishers get the negative ack `TOO_LARGE`.",
    ),
    (
        "Batching",
        "1.0",
        "With `batch.max.time` set to 1 s, a single message waits that long for its ack. A full batch is "
        "acked without waiting.",
    ),
    (
        "Partitioners",
        "1.0",
        "A client chooses the partition by key, by round robin or with a custom partitioner.",
        "Partitioners belong to the client and are tested in "
        "`tests/client/publish/test_client_partitioners.py`. `RoundRobin` begins at a random partition, "
        "whereas go-liftbridge begins at 0. Publishing to partition -2 lets the server [choose by "
        "key](../guides/publish.md#partitioning), and -3 also spreads messages without a key. The "
        "original answers `NOT_FOUND` to both, and a server of 0.9.0 to -3, so use that value only after all "
        "servers are upgraded. A [keyed "
        "stream](../guides/keyed-streams.md#keys-and-partitions) routes a message for partition 0 by its "
        "key, and refuses a message for any other partition that does not match the key.",
    ),
)

SUBSCRIBING = _area(
    "Subscribing",
    (
        "Subscribe and tail",
        "1.0",
        "After the empty handshake message, a subscriber receives the stored messages and then new ones as "
        "they are published.",
        "",
        "The server sends [heartbeats](../guides/other-languages.md#heartbeats), but only to a client that "
        "asks for them.",
    ),
    (
        "Start positions",
        "1.0",
        "A subscription can start with new messages only, at an offset, at a time, or at the earliest or "
        "latest message. An offset beyond the end waits for the next message, and one that is negative or "
        "no longer stored starts at the oldest.",
    ),
    (
        "Stop positions",
        "1.4",
        "A subscription ends with `RESOURCE_EXHAUSTED` when it reaches its stop position, which is an "
        "offset, a time or the latest message. On an empty partition, a subscription that stops at the "
        "latest message ends at once.",
    ),
    (
        "Only committed messages",
        "1.0",
        "Messages that are stored but not committed, because too few replicas are in sync, are not "
        "delivered from any start position.",
    ),
    (
        "Read from a replica",
        "1.0",
        "The leader serves a subscription with `readISRReplica` like any other subscription.",
    ),
    (
        "Reverse order",
        "26.01.1",
        "A reverse subscription delivers messages in descending order of offset, and ends after the oldest "
        "one.",
        "",
        "Field 12 of `SubscribeRequest` selects reverse order, and the call ends with `RESOURCE_EXHAUSTED`.",
    ),
    (
        "Subscribe at any server",
        "1.0",
        "A follower accepts a subscription to a partition that another server leads.",
        "",
        _FORWARDED,
    ),
)

METADATA = _area(
    "Metadata, cursors, groups, activity",
    (
        "Cluster metadata",
        "1.0",
        "`FetchMetadata` lists the broker, the streams, and each partition with its leader and ISR. An "
        "unknown stream or group gets an entry with an error code.",
        "",
        "A name that the request repeats gets only one entry.",
    ),
    (
        "Broker list cache",
        "1.0",
        "When one of three servers is killed, it disappears from the list of brokers. It is listed again "
        "after it restarts.",
        "",
        "This server has no cache, so a stopped server leaves the list at once. The original lists it until "
        "the cache expires.",
    ),
    (
        "Partition metadata",
        "1.3",
        "The high watermark and the newest offset are both -1 for an empty partition, and rise with each "
        "message. Asking for an unknown stream or partition fails with `NOT_FOUND`.",
    ),
    (
        "Creation and event times, readonly flag",
        "1.4",
        "The metadata has the creation time, the readonly flag, and the first and latest time of a publish, "
        "a pause and a readonly change. These event times are 0 until the first event, and later events "
        "move only the latest time.",
        "",
        "The times of pauses and readonly changes survive a restart.",
    ),
    (
        "Load counts per broker",
        "1.7",
        "A single server with five partitions reports a `partitionCount` and a `leaderCount` of 5. Paused "
        "partitions are not counted.",
        "",
        "The counts are computed for each response, not cached.",
    ),
    (
        "Cursors",
        "1.3",
        "Fetching a cursor returns -1 if it was never set, and otherwise the offset set last, even if that "
        "is lower (3 after 5) or the server has restarted. If cursors are disabled, setting and fetching "
        "fail with `INTERNAL`.",
    ),
    (
        "Cursor routing",
        "1.3",
        "A cursor is stored in the partition of `__cursors` that the CRC-32 of its key selects. Any server "
        "can set and fetch it.",
        "",
        _FORWARDED,
    ),
    (
        "Cursors replication factor",
        "1.8",
        "With `cursors.stream.replication.factor` set to -1 or 1, the metadata shows a replica of each "
        "`__cursors` partition on the test's only server.",
    ),
    (
        "Cursors auto-pause",
        "1.3",
        "With an auto-pause time of 200 ms, the idle `__cursors` stream pauses. Fetching and setting a "
        "cursor still work.",
    ),
    (
        "Consumer groups",
        "1.8",
        "Two members of a group get two of four partitions each. When one member leaves, the other gets all "
        "four.",
        "",
        "Members keep their partitions as far as an even distribution allows, whereas the original "
        "reassigns all partitions.",
    ),
    (
        "Member expiry",
        "1.8",
        "When one of two members stops polling, the group's epoch changes and the other member gets all "
        "partitions.",
    ),
    (
        "Coordinator fail-over",
        "1.8",
        "After a group's coordinator is killed, another server coordinates the group, with a higher epoch.",
    ),
    (
        "Fencing",
        "1.8",
        "While a group member is subscribed with epoch 2, a subscription with epoch 1 fails with "
        "`FAILED_PRECONDITION`. A subscription with epoch 3 takes over, and the first one ends with `OK`.",
    ),
    (
        "Durable consumers",
        "1.8",
        "A consumer saves its position in the group's cursor and leaves. The next consumer continues with "
        "the following message.",
    ),
    (
        "Activity stream",
        "1.0",
        "Creating, pausing, resuming and deleting a stream each add an event to `__activity`, in that order.",
    ),
    (
        "Readonly events",
        "1.3",
        "Setting and clearing the readonly flag each add a `SET_STREAM_READONLY` event (op 4) to "
        "`__activity`.",
    ),
    (
        "Group events",
        "1.9",
        "Joining and leaving a group add the events `JOIN_CONSUMER_GROUP` (op 5) and `LEAVE_CONSUMER_GROUP` "
        "(op 6). If a member times out, its leave event has `expired` set.",
        "",
        "After several joins are committed together, the id of an event can exceed its Raft index.",
    ),
)

SERVERS = _area(
    "Cluster",
    (
        "Seed bootstrap",
        "1.0",
        "A new server with `clustering.raft.bootstrap.seed` elects itself and forms a cluster. Without the "
        "setting, it waits for a cluster to join.",
    ),
    ("Peer bootstrap", "1.0", "Three servers that start with the same list of peers form one cluster."),
    (
        "Automatic join",
        "1.0",
        "A fourth server starts beside a cluster of three, and appears in the metadata of every server.",
    ),
    (
        "Two seeds detected",
        "1.0",
        "A second seed server starts in the namespace of a running cluster, and then lists that cluster's "
        "servers and itself as brokers.",
        "",
        "The second seed finds the existing cluster and joins it.",
    ),
    (
        "Namespaces",
        "1.0",
        "Two servers with different namespaces use the same NATS server. They share neither metadata nor "
        "internal streams.",
    ),
    (
        "Durable server id",
        "1.0",
        "A server that restarts with a different `clustering.server.id` still has its original id in the "
        "metadata.",
    ),
    (
        "Limited quorum",
        "1.5",
        "Five servers run with a quorum size of three, so two of them do not vote. A stream can still be "
        "created after the last two servers are killed.",
    ),
    (
        "Metadata leader fail-over",
        "1.0",
        "After the metadata leader (the controller) is killed, streams can be created through both "
        "remaining servers.",
    ),
    (
        "Partition leader fail-over",
        "1.0",
        "After a partition's leader is killed, another server leads the partition and delivers every acked "
        "message.",
        "",
        "The controller detects the dead leader, whereas in the original the followers do.",
    ),
    (
        "ISR shrink and growth",
        "1.0",
        "A follower that is killed leaves the partition's `isr`, and rejoins it after a restart.",
    ),
    (
        "Log truncation by leader epoch",
        "1.0",
        "A leader stores messages while its followers are down, and is then replaced. When it returns, it "
        "drops those messages and has the same log as the new leader.",
    ),
    (
        "Forwarding",
        "1.0",
        "A stream can be created through each of three servers, and all three then list it.",
    ),
    (
        "Raft tuning",
        "1.0",
        "The server accepts the Raft settings for snapshots, cache and quorum size. Its metadata is intact "
        "when it restarts after many operations.",
    ),
)

SEVERAL = _area(
    "Several servers",
    (
        "Replication factor of several servers",
        "1.0",
        "On three servers, a factor of 2 gives two replicas, and 0 and -1 give three. A factor of 4 fails "
        "with `INVALID_ARGUMENT`.",
    ),
    (
        "Minimum ISR of several servers",
        "1.0, per stream 1.3",
        "While a stream that requires three in-sync replicas has only two, a publish is not acked. "
        "Subscribers receive nothing new until the missing follower is back.",
    ),
    (
        "Ack policies of several servers",
        "1.0",
        "After a follower is killed, a publish with the policy `ALL` is acked only once that follower has "
        "left the ISR.",
    ),
    (
        "Only committed messages of several servers",
        "1.0",
        "While an in-sync follower is frozen, subscribers do not receive the message that it lacks. They "
        "receive it after the follower continues.",
    ),
    (
        "Read from a replica of several servers",
        "1.0",
        "Each in-sync follower delivers all messages to a subscription with `readISRReplica`.",
    ),
    (
        "Cluster metadata of several servers",
        "1.0",
        "Each of three servers reports the same three brokers and the same ISR.",
    ),
    (
        "Partition metadata of several servers",
        "1.3",
        "`FetchPartitionMetadata` returns the same newest offset on the followers as on the leader.",
        "",
        _FORWARDED,
    ),
)

OPERATIONS = _area(
    "Operations and security",
    (
        "Configuration file, nested or dotted",
        "1.0",
        "A retention setting has the same effect whether its key is dotted, nested or a mix of both.",
    ),
    (
        "Unknown settings refused",
        "1.0",
        "A server with an unknown key in its configuration exits with an error that names the key.",
    ),
    (
        "Environment overrides",
        "1.1",
        "Environment variables override the configuration file. For example, `LIFTBRIDGE_PORT` changes the "
        "port.",
        "",
        "Every key has a variable, whose name may also have underscores instead of dots.",
    ),
    (
        "CLI flags",
        "1.0, embedded NATS 1.5",
        "Each flag works in its long form and as its alias. The server does not start with both forms of "
        "one flag, an unknown flag or an invalid value.",
    ),
    (
        "Bind and advertised address",
        "1.0",
        "For seven combinations of `listen`, `host` and `port`, the test checks which address the server "
        "binds and which it advertises in the metadata.",
        "",
        "If `host` is `0.0.0.0`, the original advertises that address to clients, and this server does not."
        " Without an address, this server listens on loopback, and the original on all interfaces.",
    ),
    ("TLS", "1.0", "A client that trusts the server's CA connects. A client without TLS cannot connect."),
    (
        "Mutual TLS",
        "1.0",
        "A client with a certificate from the trusted CA connects. A client without one is refused.",
    ),
    (
        "ACLs",
        "1.9",
        "Each action is allowed for a client that has its permission, and denied for clients that do not. A "
        "denied message on a `PublishAsync` call is not stored.",
        "",
        "A denied call gets `PERMISSION_DENIED`, whereas the original sends `UNKNOWN` with the same text. "
        "`SetCursor` needs no permission for `__cursors`, because only servers publish there. "
        "`CreateStream` also checks the NATS subject. Using the "
        "cursors of a group needs the permission `JoinConsumerGroup` for that group. `PublishAsync` ends "
        "with `UNAUTHENTICATED` when its [token](../operations/tokens.md) has expired.",
    ),
    (
        "ACL reload",
        "1.9",
        "A denied call succeeds after the permission is added to the policy file and the server receives "
        "SIGHUP.",
        "",
        "SIGHUP also reloads the certificates and the authorization model.",
    ),
    (
        "NATS login, NATS TLS",
        "1.0, 1.2",
        "The server connects to one NATS server that requires a user and password, and to another that "
        "requires TLS.",
    ),
    (
        "Embedded NATS",
        "1.5",
        "A NATS client connects to the embedded NATS server, and a stream stores its message. "
        "`tests/system/clients/test_gufo_own_tests.py` also runs the test helper of gufo-liftbridge.",
        "",
        "The embedded NATS server listens on loopback until it is given an address, whereas the original's "
        "listens on all interfaces.",
    ),
    (
        "Health service",
        "1.0",
        "A health check returns `SERVING` for `proto.API` and for the empty service name. A check of an "
        "unknown service fails with `NOT_FOUND`.",
        "",
        "Unlike in the original, the status follows [`/readyz`](../operations/monitoring.md#health-checks), "
        "and the server's other gRPC services can be checked too. The server also offers "
        "[reflection](../guides/other-languages.md).",
    ),
    (
        "Logging controls",
        "1.0, NATS 1.5",
        "`logging.level` sets which levels are logged, and `logging.nats` turns the log of the embedded "
        "NATS server on or off.",
    ),
    (
        "Graceful shutdown",
        "1.0",
        "A server that receives SIGINT under load exits with status 0. After a restart, it has every "
        "message that it acked.",
        "",
        "SIGTERM also shuts the server down gracefully.",
    ),
    (
        "Crash recovery",
        "1.0",
        "After `kill -9` under load and a restart, the server has every message that it acked. It also "
        "starts with damaged or missing index files.",
    ),
    (
        "Telemetry",
        "26.01.1",
        "The server accepts the settings `telemetry.enabled` and `telemetry.interval.seconds`.",
        "",
        "This server never sends telemetry.",
    ),
    (
        "Data directory",
        "1.0",
        "The server creates the directory named in `data.dir` and stores messages there. It finds them "
        "again after a restart.",
        "",
        "The default is in the user's data directory, whereas the original's is in `/tmp`. This server does "
        "not start on a data directory of the original, or without data while the original's default "
        "directory has some. Use `liftbridge import` to [import the data](../migrating.md).",
    ),
    (
        "Containers, packages, k8s manifests",
        "various",
        "The original provides these as aids for deployment.",
        "This server accepts the variables, flags and files that they use, as "
        "`tests/broker/config/test_config_sources.py` checks.",
    ),
    (
        "Benchmark tools",
        "26.01.1",
        "The original has programs that produce and consume messages for benchmarks.",
        "Benchmark tools are not part of a server. This project has `liftbridge-bench`, which "
        "`benchmarks/README.md` describes.",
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
        "A running subscription continues after compaction has removed a tombstone or an expired message "
        "that it has not read.",
        "The subscriber [would keep a deleted value](../guides/consume.md#when-a-reader-has-to-reload), so "
        "the subscription ends with `OUT_OF_RANGE`.",
    ),
    (
        "The header `Liftbridge-Delay` or `Liftbridge-Deliver-At` delays a message for longer than its "
        "stream's retention or its own `Nats-TTL`.",
        "The [job](queue-protocol.md#delays) would be removed before it is due.",
    ),
    (
        "An envelope or a streamed publish request has a protobuf tag or length that takes more than five "
        "bytes.",
        "Some protobuf libraries cannot decode it. If such an envelope arrives over NATS, it is stored as a "
        "plain message.",
    ),
    (
        "A request has more than 100,000 entries in one list, or a string of more than 64 KiB.",
        "Such a request could keep the server from serving others for seconds, so it fails with "
        "`INVALID_ARGUMENT`. See [the work of a request](limits.md#the-work-of-a-request).",
    ),
    (
        "A duration has no unit and is implausibly short, such as `604800`.",
        "A number without a unit means nanoseconds, and such a short retention would empty every stream.",
    ),
    (
        "An unquoted configuration value begins with `!`, `&` or `*`.",
        "YAML would drop the text, so that a secret, for example, would be lost.",
    ),
    (
        "A stream name contains spaces, slashes or control characters.",
        "Such a name could not be displayed, typed or written in a policy. Percent-encode these characters.",
    ),
    (
        "A stream's subject is under `$SYS`, `$JS`, `$NRG` or the cluster's namespace.",
        "NATS or the Liftbridge servers act on messages that are published to these subjects.",
    ),
    (
        "With authorization enabled, a publish names an ack inbox that a stream records.",
        "A client could use the ack to write into that stream.",
    ),
    (
        "A message has an expected offset other than 0 or -1, but its stream has no optimistic concurrency "
        "control, or a gRPC message has a header whose name begins with `Nats-Expected-`.",
        "The publisher would take the ack as proof that its condition held.",
    ),
    (
        "NATS does not let the server subscribe to a subject of a new stream.",
        "The stream would miss its messages, so `CreateStream` fails with `FAILED_PRECONDITION`.",
    ),
    (
        "With authorization enabled, the policy has no rules for the RPCs of consumer groups, or none with "
        "the action `RecordSubject`.",
        "A client could move another team's positions, or record another stream's subject. `liftbridge "
        "policy-rules` prints the rules that existing streams and groups need.",
    ),
    (
        "A security setting would have no effect, as with a policy without `tls.client.authz.enabled`, or a "
        "policy line that can never apply. Or a required one is missing: the CA of client certificates, or "
        "the secret of a cluster with authorization.",
        "The server would be open while its configuration looks closed, so it "
        "[refuses to start](../operations/security.md).",
    ),
    (
        "A gRPC call uses a compression other than gzip or zstd.",
        "The call fails with `UNIMPLEMENTED`. The original refuses all compression.",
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
    "`FetchMetadata` has one entry for a stream or group that the request names several times, so that a "
    "small request cannot ask for a huge response.",
    "A server that is [cut off](../operations/failures.md#without-a-majority), or cannot confirm its "
    "answer, responds with `UNAVAILABLE` where the original answers from stale state. This applies to "
    "`Subscribe`, `FetchPartitionMetadata`, `FetchMetadata` with names, and the calls for cursors and "
    "assignments.",
    "`Subscribe` with both `readISRReplica` and a group fails with `INVALID_ARGUMENT` on a server that is "
    "not the leader.",
    "A metadata operation fails with `INTERNAL` if forwarding or committing it has failed or timed out.",
]
