"""Declares every configuration key of the server, with its type, default and description.

Each key is declared once, by the dataclass field that holds its value: `ClusteringConfig.server_id` is
`clustering.server.id`. The docstring below a field is the key's entry in the configuration reference
(`reference.py`). A key that is the default of a stream setting takes its type and limits from
`protocol/stream_settings.py`. The keys of the original Liftbridge keep their names and meanings, so its
configuration files load unchanged; † marks keys that the original does not have.

Invariants:
- A `ServerConfig` is frozen and has passed the checks in `loading.py`. Later code does not check its values
  again.
- Durations are nanoseconds.
"""

# ruff: noqa: RUF009  # _option() declares a field and returns what dataclasses.field() returns

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import Field, dataclass, field, fields, is_dataclass
from pathlib import Path
from typing import Any, TypeVar, cast

from liftbridge.broker.config import sources, values
from liftbridge.broker.config.values import EVERYWHERE, INT32_MAX, LOOPBACK, ConfigValueParser, ListenAddress
from liftbridge.broker.timeouts import MAX_SESSION_SECONDS, MIN_SESSION_SECONDS
from liftbridge.log.encryption_keys import MASTER_KEY_VARIABLE, MasterKeyring
from liftbridge.log.options import MIN_COMPACT_MEMORY_BYTES
from liftbridge.protocol.stream_settings import SETTINGS
from liftbridge.util.quantities import HOUR, MICROSECOND, MILLISECOND, MINUTE, SECOND

DEFAULT_NAMESPACE = "liftbridge-default"
DEFAULT_PORT = 9292
# The smallest value accepted for a timeout that is written without a unit, and thus means nanoseconds.
TIMEOUT = 100 * MILLISECOND
# Environment variables with secrets, which are withheld from child processes such as the embedded NATS
# server.
SECRET_VARIABLES = (
    MASTER_KEY_VARIABLE,
    *sources.variables("clustering.secret"),
    *sources.variables("transition.old.secret"),
)

T = TypeVar("T")


def _option(kind: ConfigValueParser[T], default: T, *, show: bool = True) -> T:
    """Declare the field that holds the value of a key. `show=False` hides the value in the repr."""
    declared: T = field(default=default, repr=show, metadata={"kind": kind})
    return declared


def _default(name: str, default: T, *, minimum: int = 0) -> T:
    """Declare the field that holds the server's default for a stream setting."""
    kind: ConfigValueParser[T] = values.stream_setting(SETTINGS[name], minimum)
    return _option(kind, default)


@dataclass(frozen=True)
class StreamsConfig:
    """`streams.*`: defaults for all streams. A stream can override most of them when it is created."""

    retention_max_bytes: int = _default("retention_max_bytes", 0)
    """Delete a partition's oldest messages beyond this size. Segments are limited to a quarter of this
    size, or to 1 MiB if that is larger. 0 or -1 means no limit."""
    retention_max_messages: int = _default("retention_max_messages", 0)
    """Delete a partition's oldest messages beyond this number. 0 or -1 means no limit."""
    retention_max_age: int | None = _default("retention_max_age", None)
    """Delete a segment once this much time has passed since its last write. Time when the machine was off
    counts for at most two minutes per reboot. 0 or -1 means no limit. If it is unset, only `__activity` has a
    limit, of 7 days."""
    cleaner_interval: int = _default("cleaner_interval", 5 * MINUTE)
    """How often retention is checked. Size and message limits are also checked when a segment is full. A
    stream that overrides only the retention time is checked at least twice per retention period."""
    cleaner_workers: int = _option(values.integer(1, 256), 2)
    """† The number of threads that apply retention. The same number of threads run compaction."""
    cleaner_max_rate: int = _option(values.size(note="; 0 means no limit"), 32 << 20)
    """† Bytes per second that compaction and erasure may read and write in total. 0 means no limit."""
    scrub_interval: int = _option(values.duration(SECOND), 168 * HOUR)
    """† How often stored messages are read and checked for damage. 0 means never."""
    scrub_rate: int = _option(values.size(note="; 0 means no limit"), 8 << 20)
    """† Bytes per second that scrubbing may read in total. 0 means no limit."""
    disk_min_free: int | None = _option(
        cast("ConfigValueParser[int | None]", values.size(note="; 0 means no floor")), None
    )
    """† Refuse messages when the disk of `data.dir` has fewer free bytes. 0 means never. The default is 1 GiB
    or 5% of the disk, whichever is less."""
    max_partitions: int = _option(values.integer(1), 100_000)
    """† The maximum number of partitions on this server."""
    replication_factor_cap: int = _option(values.integer(0, INT32_MAX, "; 0 means no cap"), 0)
    """† For tests and development: a new stream that requests more replicas gets this many instead of an
    error. 0 means no cap."""
    durability: str | None = _default("durability", None)
    """† The durability of new streams that name none. Unset or `replicated`, every ack waits for the commit,
    which from three replicas on needs a majority. `standard` lets one server ack alone. `replicated` also
    ignores a replication factor of 1, which some clients send by default."""
    read_cache_max_bytes: int = _option(values.size(), 64 << 20)
    """† Memory for the cache through which a partition's subscribers share reads. 0 disables it."""
    segment_max_bytes: int = _default("segment_max_bytes", 268_435_456)
    """Start a new segment at this size, which is capped at 2147483647. 0 means 1 GiB."""
    segment_max_age: int = _default("segment_max_age", 168 * HOUR)
    """Start a new segment when the current one reaches this age (at least 1s). Unset or 0 means
    `streams.retention.max.age`, or 7 days if that is unset too. If a stream sets a shorter retention time,
    that time is used instead."""
    segment_preallocate_bytes: int = _option(values.size(0, INT32_MAX), 0)
    """† The maximum disk space to preallocate at the end of a segment file. Each step at most doubles the
    file. With 0, space is preallocated only after many small synced writes."""
    compact_enabled: bool = _default("compact_enabled", False)
    """Keep only the newest message of each key."""
    compact_max_goroutines: int = _default("compact_max_goroutines", 10)
    """How many partitions are compacted concurrently, at most `streams.cleaner.workers`. If a stream
    overrides this, the limit applies to that stream's partitions."""
    compact_min_dirty_percent: int = _option(values.integer(0, 100), 50)
    """† Compact a partition when this percentage of it is new since the last compaction."""
    compact_min_lag: int = _option(values.duration(MINUTE), 0)
    """† Keep messages younger than this, even if a newer one has the same key."""
    compact_max_lag: int = _option(values.duration(MINUTE), 0)
    """† Compact a partition when an uncompacted message is older than this. 0 means no limit."""
    compact_tombstones: bool = _default("compact_tombstones", False)
    """† Treat a message with a key and an empty value as a tombstone, which compaction removes after
    `streams.compact.tombstone.retention`. If the retention is set, this defaults to `true`."""
    compact_tombstone_retention: int = _option(values.duration(MINUTE), 24 * HOUR)
    """† How long tombstones and expired messages are kept at least, once all replicas have compacted them.
    Subscribers and mirrors that fall further behind have to start again."""
    compact_memory_bytes: int = _option(values.size(MIN_COMPACT_MEMORY_BYTES), 128 << 20)
    """† Memory for a partition's keys during compaction, 32 bytes each. More keys take more passes."""
    auto_pause_time: int = _default("auto_pause_time", 0)
    """Pause a partition that has received no message for this long. 0 means never."""
    auto_pause_disable_if_subscribers: bool = _default("auto_pause_disable_if_subscribers", False)
    """Do not pause an idle partition while it has subscribers."""
    dedup_window: int = _default("dedup_window", 2 * MINUTE)
    """† How long new streams recognize a duplicate message. 0 disables deduplication."""
    dedup_max_bytes: int = _option(values.size(1 << 20), 256 << 20)
    """† Memory for a partition's message ids, 36 bytes each. Beyond it, the oldest are evicted."""
    producers_max_bytes: int = _option(values.size(1 << 20), 32 << 20)
    """† Memory for the numbers of idle producers, in all partitions together. Beyond it, the oldest are
    forgotten, but not those of a partition's last two minutes."""
    nats_acks: bool = _default("nats_acks", False)
    """† Send JetStream-style acks to NATS publishers that set a reply subject, unless one of the stream's
    subjects is `>` or begins with `*.`."""
    concurrency_control: bool = _default("optimistic_concurrency_control", False)
    """Check the expected offset of each message before storing it."""
    encryption: bool = _default("encryption", False)
    """Encrypt messages on disk. Needs a master key."""
    encryption_old_keys_file: Path | None = _option(values.file_path(), None)
    """† A file of at most 64 KiB with previous master keys, one per line."""
    compression: str = _default("compression", "none")
    """† Compression of messages on disk: `none`, `lz4` (fast) or `zstd` (small)."""
    sync_policy: str = _default("sync_policy", "always")
    """† When messages are synced to disk: `always` (before the ack), `interval` or `never`."""
    sync_interval: int = _option(values.duration(MILLISECOND, minimum=1), 50 * MILLISECOND)
    """† With the sync policy `interval`, the longest time between syncs while there is new data."""
    sync_bytes: int = _option(values.size(1), 8_388_608)
    """† With the sync policy `interval`, the number of unsynced bytes that triggers an early sync."""
    write_ahead_bytes: int = _option(values.size(0, 1 << 30), 32 << 20)
    """† The size of the file through which many partitions share one sync, rounded up to a multiple of
    32 KiB. At most 1 GiB; 0 syncs each partition separately."""


@dataclass(frozen=True)
class ClusteringConfig:
    """`clustering.*`: the identity of this server, and its cluster."""

    server_id: str | None = _option(values.name(), None)
    """This server's id, unique in its namespace: at most 128 characters, without spaces, dots, slashes, `*`
    or `>`. An id stored in the data directory takes precedence."""
    namespace: str = _option(
        cast("ConfigValueParser[str]", values.name(DEFAULT_NAMESPACE)), DEFAULT_NAMESPACE
    )
    """Separates clusters that share a NATS system. Allows the same characters as a server id."""
    zone: str | None = _option(values.text(), None)
    """† The availability zone or rack of this server. Replicas and Raft voters are spread over the zones."""
    machine: str | None = _option(values.text(), None)
    """† The name of this server's machine. Within a zone, replicas and Raft voters are spread over the
    machines. By default, servers that run on the same kernel count as one machine."""
    host: str | None = _option(values.host_name(), None)
    """† This server's host for connections from other servers. They try it before the client address."""
    port: int = _option(values.integer(0, 65535), 0)
    """† The port that other servers connect to, if ports are mapped. 0 means the listening port."""
    secret: str | None = _option(values.secret(16), None, show=False)
    """The secret with which the servers of a cluster authenticate each other, at least 16 characters. A
    server that has authorization and no secret admits no other server."""
    secret_file: Path | None = _option(values.file_path(), None)
    """† A file that contains `clustering.secret`."""
    tls_ca: Path | None = _option(values.file_path(), None)
    """The CA of the other servers' certificates. Defaults to `tls.client.auth.ca`, then the system's CAs."""
    rejoin: str | None = _option(values.text(), None)
    """† Change this value to let a removed server rejoin its cluster without emptying its data directory."""
    stop_wait: int = _option(values.duration(TIMEOUT), 0)
    """† The longest time that a server delays its shutdown until all replicas are in sync."""
    session_timeout: int = _option(
        values.duration_between(MIN_SESSION_SECONDS, MAX_SESSION_SECONDS), MIN_SESSION_SECONDS * SECOND
    )
    """† The time without a heartbeat after which a server counts as dead. Up to `60s`, for slow networks."""
    leader_rebalance_enabled: bool = _option(values.boolean(), True)
    """† Transfer leaderships back to their preferred servers automatically, not only on `cluster elect`.
    Only the setting on the current controller counts."""
    upgrade_finish_delay: int = _option(values.duration(TIMEOUT), 24 * 60 * MINUTE)
    """† The delay between upgrading the last server and finishing the upgrade automatically."""
    raft_snapshot_retain: int = _option(values.integer(), 2)
    """No effect: the server keeps two snapshots, in case one is damaged."""
    raft_snapshot_threshold: int = _option(values.integer(), 8192)
    """The maximum number of metadata operations between snapshots; fewer if replaying them takes over half a
    second. 0 means the default."""
    raft_cache_size: int = _option(values.integer(), 512)
    """How many metadata operations stay in memory after a snapshot, so that a lagging server can catch up. A
    server that is further behind is sent the snapshot."""
    raft_bootstrap_seed: bool = _option(values.boolean(), False)
    """Bootstrap a cluster if the data directory has no state."""
    raft_bootstrap_peers: tuple[str, ...] = _option(values.list_of_names(), ())
    """Bootstrap a cluster together with these servers if the data directory has no state."""
    raft_max_quorum_size: int = _option(values.integer(), 0)
    """The maximum number of Raft voters. An even number is rounded down to an odd one. 0 means no limit."""
    replica_max_lag_time: int = _option(values.duration(TIMEOUT), 15 * SECOND)
    """A follower that lags for this long is removed from the ISR."""
    replica_max_leader_timeout: int = _option(values.duration(TIMEOUT), 15 * SECOND)
    """The time after which followers report a stalled leader. 0 means never."""
    replica_max_idle_wait: int = _option(values.duration(TIMEOUT), 10 * SECOND)
    """The longest time between fetches of a caught-up follower: at least half a second, at most two thirds of
    `clustering.replica.max.lag.time`."""
    replica_fetch_timeout: int = _option(values.duration(TIMEOUT), 3 * SECOND)
    """The time without a response after which a follower retries its fetch. 0 means never."""
    replica_fill_max_rate: int = _option(values.size(note="; 0 means no limit"), 256 << 20)
    """† Bytes per second that a server sends to out-of-sync replicas in total. It must exceed the publish
    rate. While new messages arrive, the backlog gets the capacity that they leave, but at least an eighth of
    this rate. 0 means no limit."""
    min_insync_replicas: int = _default("min_isr", 1, minimum=1)
    """The minimum number of in-sync replicas needed to commit messages (`minIsr` of a stream). From three
    replicas on, a stream also needs a majority, unless it has the durability `standard`."""
    replication_max_bytes: int = _option(values.size(1, INT32_MAX), 1_048_576)
    """The maximum size of a message with its envelope. Keep it at or below `max_payload` of NATS."""


@dataclass(frozen=True)
class TlsConfig:
    """`tls.*`: TLS for clients of the gRPC API. It is on when `key` and `cert` are set."""

    key: Path | None = _option(values.file_path(), None)
    """The private key, in PEM format without a passphrase."""
    cert: Path | None = _option(values.file_path(), None)
    """The certificate, in PEM format. Setting it and `tls.key` enables TLS 1.2 or newer. Setting only one of
    them is an error."""
    client_auth_enabled: bool = _option(values.boolean(), False)
    """Require a client certificate. If `tls.client.authz.tokens` is set, a token is accepted instead."""
    client_auth_ca: Path | None = _option(values.file_path(), None)
    """The CA of client certificates, which `tls.client.auth.enabled` requires."""
    client_authz_enabled: bool = _option(values.boolean(), False)
    """Authorize clients. Needs a model, a policy, and `tls.client.auth.enabled` or
    `tls.client.authz.tokens`. If one of these files is set, this key has to be set too."""
    client_authz_model: Path | None = _option(values.file_path(), None)
    """The Casbin model file."""
    client_authz_policy: Path | None = _option(values.file_path(), None)
    """The Casbin policy file."""
    client_authz_tokens: Path | None = _option(values.file_path(), None)
    """† The file with the tokens of clients that have no certificate."""
    client_authz_groups_enabled: bool = _option(values.boolean(), True)
    """† No effect: authorization always covers consumer groups, and `false` is refused."""
    client_authz_audit_allowed: str = _option(values.choice("debug", "info", any_case=True), "debug")
    """† The log level for allowed calls: `debug` or `info`."""
    client_authz_audit_max_rate: int = _option(values.integer(1, INT32_MAX), 100)
    """† The maximum number of denied calls logged per second. The rest are counted."""

    @property
    def enabled(self) -> bool:
        """Whether the gRPC API is served over TLS."""
        return self.key is not None and self.cert is not None

    @property
    def authenticates(self) -> bool:
        """Whether clients of the gRPC API need a certificate or a token."""
        return self.client_auth_enabled or self.client_authz_enabled


@dataclass(frozen=True)
class TransitionConfig:
    """`transition.*`: what a server still accepts while its cluster changes its security settings."""

    accept_plaintext: bool = _option(values.boolean(), False)
    """† Accept clients and servers without TLS too, and connect without it to servers that do not offer it.
    Needs `tls.cert`."""
    accept_no_certificate: bool = _option(values.boolean(), False)
    """† Accept TLS clients that present no certificate. Needs `tls.client.auth.enabled`."""
    accept_no_secret: bool = _option(values.boolean(), False)
    """† Accept servers that have no `clustering.secret`, although this one has."""
    old_secret: str | None = _option(values.secret(16), None, show=False)
    """† Accept servers that have this secret instead of `clustering.secret`."""
    old_secret_file: Path | None = _option(values.file_path(), None)
    """† A file that contains `transition.old.secret`."""


@dataclass(frozen=True)
class NatsConfig:
    """`nats.*`: the NATS servers, the credentials for them, and the embedded NATS server."""

    servers: tuple[str, ...] = _option(values.nats_urls(), ("nats://127.0.0.1:4222",), show=False)
    """The NATS servers to connect to, as `nats://` or `tls://` URLs. Servers with the same list spread over
    its entries."""
    user: str | None = _option(values.text(), None)
    """The NATS user, which may also be given in a URL."""
    password: str | None = _option(values.secret(), None, show=False)
    """The password of `nats.user`."""
    password_file: Path | None = _option(values.file_path(), None)
    """† A file that contains `nats.password`."""
    token: str | None = _option(values.secret(), None, show=False)
    """† A token to authenticate with instead of a user."""
    token_file: Path | None = _option(values.file_path(), None)
    """† A file that contains `nats.token`."""
    credentials: Path | None = _option(values.file_path(), None)
    """† A credentials file (JWT and seed) to authenticate with instead of a user."""
    tls_cert: Path | None = _option(values.file_path(), None)
    """The client certificate for NATS. Needs `nats.tls.key`."""
    tls_key: Path | None = _option(values.file_path(), None)
    """The private key of `nats.tls.cert`."""
    tls_ca: Path | None = _option(values.file_path(), None)
    """The CA of the NATS servers' certificates. Setting it enables TLS."""
    tls_handshake_first: bool = _option(values.boolean(), False)
    """† Start TLS before the NATS greeting, for servers configured with `handshake_first`."""
    standby_max_bytes: int = _option(values.size(note="; 0 turns listening off"), 256 << 20)
    """† Memory for the plain messages that this server holds in case their leader fails. With 0, its
    followers do not listen on NATS."""
    embedded: bool = _option(values.boolean(), False)
    """Run a NATS server as a child process."""
    embedded_listen: ListenAddress | None = _option(values.listen_address(), None)
    """† The address of an embedded NATS server without a configuration file, such as `:4222` for all
    interfaces. The default is `127.0.0.1:4222`."""
    embedded_config: Path | None = _option(values.file_path(), None)
    """The embedded NATS server's configuration file, which replaces this server's defaults for it. Implies
    `nats.embedded` unless that is `false`."""
    embedded_program: Path | None = _option(values.file_path(), None)
    """† The nats-server program to embed instead of the installed one, such as a newer release."""


@dataclass(frozen=True)
class BatchConfig:
    """`batch.*`: how many messages one append may hold, and how long it waits for more."""

    max_messages: int = _option(values.integer(1), 1024)
    """The maximum number of messages in one append to a log."""
    max_time: int = _option(values.duration(100 * MICROSECOND), 0)
    """How long an append waits for more messages. With 0, it waits only to share a commit."""


@dataclass(frozen=True)
class LoggingConfig:
    """`logging.*`: what the server logs to standard error."""

    level: str = _option(values.choice("debug", "info", "warn", "error", any_case=True), "info")
    """`debug`, `info`, `warn` or `error`."""
    format: str = _option(values.choice("text", "json", any_case=True), "text")
    """† `text`, or `json`: one object per line with `time`, `level`, `logger`, `message` and, if there is
    one, `exception`."""
    recovery: bool = _option(values.boolean(), False)
    """Log the replay of state at startup."""
    raft: bool = _option(values.boolean(), False)
    """Log the Raft consensus between the servers."""
    nats: bool = _option(values.boolean(), False)
    """Log all output of the embedded NATS server, not only warnings and errors."""


@dataclass(frozen=True)
class ActivityConfig:
    """`activity.stream.*`: the stream of cluster events."""

    stream_enabled: bool = _option(values.boolean(), False)
    """Publish cluster events to the stream `__activity`. `liftbridge dev` enables this."""
    stream_publish_timeout: int = _option(values.duration(TIMEOUT), 5 * SECOND)
    """How long to wait for an event's ack. After a timeout, the event is retried in 1 to 10 seconds."""
    stream_publish_ack_policy: str = _option(values.choice("none", "leader", "all"), "all")
    """The ack policy for events: `none`, `leader` or `all`."""


@dataclass(frozen=True)
class CursorsConfig:
    """`cursors.stream.*`: the stream that stores client cursors. 0 partitions turn cursors off."""

    stream_partitions: int = _option(values.integer(0, INT32_MAX), 1)
    """The number of partitions of `__cursors`, fixed at its creation. 0 disables cursors. `liftbridge dev`
    sets 8."""
    stream_replication_factor: int = _option(values.integer(-1, INT32_MAX, "; -1 means three"), -1)
    """The number of replicas that `__cursors` gets as the cluster grows. -1 means up to three."""
    stream_auto_pause_time: int = _option(values.duration(SECOND), MINUTE)
    """The idle time after which partitions of `__cursors` are paused. 0 means never."""
    index_max_bytes: int = _option(values.size(), 64 << 20)
    """Memory for cursors, about 290 bytes each. Further ones go to an SQLite table in `data.dir`, about 60
    bytes each."""


@dataclass(frozen=True)
class GroupsConfig:
    """`groups.*`: timeouts of consumer groups."""

    consumer_timeout: int = _option(values.duration(TIMEOUT, minimum=1), 15 * SECOND)
    """The time without contact after which a member is removed from its consumer group. Must exceed 0."""
    coordinator_timeout: int = _option(values.duration(TIMEOUT), 15 * SECOND)
    """The time without a response after which members report their coordinator as failed."""


@dataclass(frozen=True)
class QueuesConfig:
    """`queues.*`: limits of work queues."""

    max_open_jobs: int = _option(values.integer(1, 1_000_000), 100_000)
    """The maximum open jobs of a work queue per partition, up to 1,000,000. Delayed jobs do not count."""


@dataclass(frozen=True)
class MirrorsConfig:
    """`mirrors.*`: the other clusters whose streams may be mirrored."""

    sources_file: Path | None = _option(values.file_path(), None)
    """† The file that lists other clusters and their credentials. Without it, no mirror can be created."""


@dataclass(frozen=True)
class TelemetryConfig:
    """`telemetry.*`: accepted so that existing files load. This server never sends telemetry."""

    enabled: bool = _option(values.boolean(), False)
    """No effect: the server never sends telemetry."""
    interval_seconds: int = _option(values.integer(), 86_400)
    """No effect: the server never sends telemetry."""


@dataclass(frozen=True)
class LimitsConfig:
    """`limits.*`: resource limits of the gRPC server, per connection, per address and in total."""

    connections: int = _option(values.integer(1, INT32_MAX), 10_000)
    """† The maximum number of open connections."""
    connections_per_address: int = _option(values.integer(1, INT32_MAX), 2_000)
    """† The maximum number of connections from one IPv4 address or IPv6 /64 network."""
    streams_per_connection: int = _option(values.integer(1, INT32_MAX), 10_000)
    """† The maximum number of concurrent calls on a connection. Each subscription is one call."""
    request_max_bytes: int = _option(values.size(1, INT32_MAX), 4_194_304)
    """† The maximum size of a request message."""
    headers_max_bytes: int = _option(values.size(1024, INT32_MAX), 16_384)
    """† The maximum size of a call's headers, at least 1024."""
    request_timeout: int = _option(values.duration(TIMEOUT, minimum=1), 60 * SECOND)
    """† The time for a frame, a call's headers or a unary request to arrive completely."""
    inflight_max_bytes: int = _option(values.size(1 << 20), 1 << 30)
    """† The maximum bytes of requests that are unread or wait for acks, on all connections together. Clients
    get their flow-control windows out of it."""
    inflight_connection_max_bytes: int = _option(values.size(1 << 20), 64 << 20)
    """† The maximum bytes of partly received requests on one connection. Further requests wait."""
    unsent_max_bytes: int = _option(values.size(1 << 20), 256 << 20)
    """† The maximum bytes of responses that clients have not read yet, on all connections together."""
    idle_timeout: int = _option(values.duration(TIMEOUT), HOUR)
    """† The time without a call after which a connection is closed. 0 means never."""
    flood_resets: int = _option(values.integer(1, INT32_MAX), 2_000)
    """† The maximum number of calls on a connection that the client resets or the server refuses, per
    `limits.flood.period`."""
    flood_frames: int = _option(values.integer(1, INT32_MAX), 10_000)
    """† The maximum number of HTTP/2 control frames (PING, SETTINGS, ...) that a connection may send per
    `limits.flood.period`."""
    flood_period: int = _option(values.duration(TIMEOUT, minimum=1), 10 * SECOND)
    """† The period over which `limits.flood.resets` and `limits.flood.frames` are counted."""
    handshake_timeout: int = _option(values.duration(TIMEOUT, minimum=1), 10 * SECOND)
    """† The time for the TLS handshake and the first bytes of a new connection."""
    keepalive_interval: int = _option(values.duration(TIMEOUT, minimum=1), 30 * SECOND)
    """† The time without traffic after which the server sends a PING."""
    keepalive_timeout: int = _option(values.duration(TIMEOUT, minimum=1), 20 * SECOND)
    """† The time that a client has to respond to a keepalive PING."""


@dataclass(frozen=True)
class QuotasConfig:
    """`quotas.*`: rate limits for each client and each stream, counted separately on each server."""

    client_publish_bytes: int = _option(values.limit(values.size()), 0)
    """† Bytes per second that each client may publish, such as `10MiB`. 0 means no limit."""
    client_publish_messages: int = _option(values.limit(values.integer()), 0)
    """† Messages per second that each client may publish. 0 means no limit."""
    client_read_bytes: int = _option(values.limit(values.size()), 0)
    """† Bytes of messages and jobs per second that each client may receive. 0 means no limit."""
    stream_publish_bytes: int = _option(values.limit(values.size()), 0)
    """† Bytes per second that all clients together may publish to each stream. 0 means no limit."""


@dataclass(frozen=True)
class HttpConfig:
    """`http.*`: the endpoint for metrics and health checks."""

    listen: ListenAddress | None = _option(values.listen_address(), None)
    """† The address that serves `/metrics`, `/healthz` and `/readyz`. Without `http.authz.enabled`, use one
    that only your monitoring can reach."""
    authz_enabled: bool = _option(values.boolean(), False)
    """† Require a token to read `/metrics`, and to see in `/readyz` why the server is not ready. Needs
    `tls.client.authz.tokens`."""
    metrics_max_partitions: int = _option(values.integer(), 1000)
    """† If the server has more partitions than this, it reports totals instead of per-partition metrics.
    Of groups, queues and mirrors, it reports this many: those that are furthest behind."""


@dataclass(frozen=True)
class ServerConfig:
    """A complete and checked configuration, as returned by `load`.

    Attributes:
        keyring: the master keys for encryption at rest. None when there is no usable key.
        keyring_problem: why there is no keyring. Empty when there is one.
        warnings: one sentence for each accepted setting that may surprise. The server logs them at start-up.
    """

    listen: ListenAddress | None = _option(values.listen_address(), None)
    """The address to listen on. `:9292` and `[::]:9292` mean all interfaces, `0.0.0.0:9292` IPv4 only, and a
    port alone means `127.0.0.1`. Without this key and `host`, the server listens on `127.0.0.1`."""
    host: str | None = _option(values.host_name(), None)
    """The host that clients connect to, and to listen on unless `listen` is set. `0.0.0.0` and `::` are used
    for listening but never advertised."""
    port: int = _option(values.integer(0, 65535), DEFAULT_PORT)
    """The port that clients connect to, and to listen on unless `listen` is set. 0 picks a free port."""
    external_addresses: tuple[tuple[str, tuple[str, int]], ...] = _option(values.server_addresses(), ())
    """† The addresses of all servers for clients outside their network, as `ID=HOST:PORT`."""
    data_dir: Path = _option(
        cast("ConfigValueParser[Path]", values.file_path()),
        Path("~/.local/share/liftbridge", DEFAULT_NAMESPACE),  # for the reference; see default_data_dir.py
    )
    """The data directory, created if missing. By default it is named after the namespace, and is in
    `$XDG_DATA_HOME/liftbridge` if that variable is set."""
    metadata_cache_max_age: int = _option(values.duration(SECOND), 2 * MINUTE)
    """No effect: the list of servers is always current."""
    busy_polling: bool = _option(values.boolean(), True)
    """† Spin while waiting for a fast publisher's next message, which keeps a core busy. Always off with
    fewer than two cores, including under a CPU quota."""
    streams: StreamsConfig = field(default_factory=StreamsConfig)
    clustering: ClusteringConfig = field(default_factory=ClusteringConfig)
    tls: TlsConfig = field(default_factory=TlsConfig)
    transition: TransitionConfig = field(default_factory=TransitionConfig)
    nats: NatsConfig = field(default_factory=NatsConfig)
    batch: BatchConfig = field(default_factory=BatchConfig)
    logging: LoggingConfig = field(default_factory=LoggingConfig)
    activity: ActivityConfig = field(default_factory=ActivityConfig)
    cursors: CursorsConfig = field(default_factory=CursorsConfig)
    groups: GroupsConfig = field(default_factory=GroupsConfig)
    queues: QueuesConfig = field(default_factory=QueuesConfig)
    mirrors: MirrorsConfig = field(default_factory=MirrorsConfig)
    telemetry: TelemetryConfig = field(default_factory=TelemetryConfig)
    limits: LimitsConfig = field(default_factory=LimitsConfig)
    quotas: QuotasConfig = field(default_factory=QuotasConfig)
    http: HttpConfig = field(default_factory=HttpConfig)
    keyring: MasterKeyring | None = None
    keyring_problem: str = ""
    warnings: tuple[str, ...] = ()

    @property
    def bind_address(self) -> tuple[str, int]:
        """The (host, port) to listen on: `listen` if set, otherwise `host` or loopback, and `port`.

        An IPv6 host has no brackets. An empty host means all interfaces, with IPv4 and IPv6.
        """
        if self.listen is not None:
            return self.listen.host, self.listen.port
        return self.host or LOOPBACK, self.port

    @property
    def admits_no_servers(self) -> bool:
        """Whether this server has to stay alone, because a server that joined would bypass authorization.

        Certificates do not replace the secret, since the certificate of a client may name a host too.
        """
        return self.tls.client_authz_enabled and not self.clustering.secret

    @property
    def client_host(self) -> str | None:
        """`host`, or None if it is a wildcard address, to which clients cannot connect."""
        return None if self.host in EVERYWHERE else self.host

    def advertised_address(self, bound_port: int) -> tuple[str, int]:
        """Return the (host, port) that is advertised to clients. Port 0 is replaced with `bound_port`."""
        if self.client_host is not None:
            host = self.client_host
            port = self.port
        elif self.listen is not None:
            host = "localhost" if self.listen.host in EVERYWHERE else self.listen.host
            port = self.listen.port
        else:
            host = "localhost"
            port = self.port
        return host, port or bound_port


# The dataclass of each section, by the first word of its keys.
SECTIONS: dict[str, Any] = {
    item.name: item.default_factory for item in fields(ServerConfig) if is_dataclass(item.default_factory)
}


def section_fields(section: str) -> Iterator[tuple[str, Field[Any]]]:
    """Yield the keys of a section, each with its dataclass field. The section "" has the top-level keys."""
    for item in fields(SECTIONS.get(section, ServerConfig)):
        if "kind" in item.metadata:
            yield f"{section}_{item.name}".strip("_").replace("_", "."), item


def all_keys() -> tuple[str, ...]:
    """Return every configuration key in declaration order."""
    return tuple(key for section in ("", *SECTIONS) for key, _ in section_fields(section))
