"""Declares every configuration key of the server: its type, its default, and the combinations that are
refused.

Each key is declared once, by the dataclass field that holds its value: `ClusteringConfig.server_id` is
`clustering.server.id`. What `liftbridge/stream_settings.py` says of a stream setting also holds for the key
with its default. Parsing, the check for unknown keys and the test of the documentation all use these
declarations. The keys of the original Liftbridge keep their names and meanings, so its configuration files
load unchanged.

Invariants:
- A `Config` is frozen and has passed every check. Later code does not check its values again.
- A setting that this server cannot honour is refused, never ignored.
- Durations are nanoseconds.
"""

# ruff: noqa: RUF009  # _option() declares a field and returns what dataclasses.field() returns

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, fields, is_dataclass, replace
from pathlib import Path
from typing import Any, TypeVar, cast

from liftbridge.broker.config import sources, values
from liftbridge.broker.config.image_defaults import apply_image_defaults
from liftbridge.broker.config.secret_files import with_secrets
from liftbridge.broker.config.values import EVERYWHERE, INT32_MAX, ConfigError, Kind, ListenAddress, Setting
from liftbridge.broker.config.written_values import SECRETS, separate_ports
from liftbridge.broker.timeouts import MAX_SESSION_SECONDS, MIN_SESSION_SECONDS
from liftbridge.log.encryption_keys import OLD_KEYS_SETTING, VARIABLE, Keyring, MasterKeyError
from liftbridge.log.options import MAX_SEGMENT_BYTES, MIN_COMPACT_MEMORY_BYTES
from liftbridge.protocol.credentials import is_loopback
from liftbridge.protocol.stream_settings import SETTINGS
from liftbridge.util.quantities import HOUR, MICROSECOND, MILLISECOND, MINUTE, SECOND

DEFAULT_NAMESPACE = "liftbridge-default"
DEFAULT_DATA_ROOT = Path("/tmp/liftbridge")  # noqa: S108  # the original's place; data.dir moves it
DEFAULT_PORT = 9292
# The shortest timeout that may be written without a unit.
TIMEOUT = 100 * MILLISECOND
# Programs that this server starts do not get these variables. NATS has its own secrets anyway.
SECRET_VARIABLES = (VARIABLE, *sources.variables("clustering.secret"))

T = TypeVar("T")


def _option(kind: Kind[T], default: T, *, show: bool = True) -> T:
    """Declare the field that holds the value of a key. `show=False` hides the value in the repr."""
    declared: T = field(default=default, repr=show, metadata={"kind": kind})
    return declared


def _default(name: str, default: T, *, minimum: int = 0) -> T:
    """Declare the field that has the server's default of a stream setting."""
    kind: Kind[T] = values.stream_setting(SETTINGS[name], minimum)
    return _option(kind, default)


@dataclass(frozen=True)
class StreamsConfig:
    """`streams.*`: defaults for all streams. A stream can override most of them when it is created."""

    retention_max_bytes: int = _default("retention_max_bytes", 0)
    retention_max_messages: int = _default("retention_max_messages", 0)
    retention_max_age: int = _default("retention_max_age", 168 * HOUR)
    cleaner_interval: int = _default("cleaner_interval", 5 * MINUTE)
    cleaner_workers: int = _option(values.integer(1, 256), 2)
    cleaner_max_rate: int = _option(values.size(note="; 0 means no limit"), 32 << 20)
    scrub_interval: int = _option(values.duration(SECOND), 168 * HOUR)
    scrub_rate: int = _option(values.size(note="; 0 means no limit"), 8 << 20)
    disk_min_free: int | None = _option(
        cast("Kind[int | None]", values.size(note="; 0 means no floor")), None
    )
    max_partitions: int = _option(values.integer(1), 100_000)
    replication_factor_cap: int = _option(values.integer(0, INT32_MAX, "; 0 means no cap"), 0)
    read_cache_max_bytes: int = _option(values.size(), 64 << 20)
    segment_max_bytes: int = _default("segment_max_bytes", 268_435_456)
    segment_max_age: int = _default("segment_max_age", 168 * HOUR)
    segment_preallocate_bytes: int = _option(values.size(0, INT32_MAX), 0)
    compact_enabled: bool = _default("compact_enabled", False)
    compact_max_goroutines: int = _default("compact_max_goroutines", 10)
    compact_min_dirty_percent: int = _option(values.integer(0, 100), 50)
    compact_min_lag: int = _option(values.duration(MINUTE), 0)
    compact_max_lag: int = _option(values.duration(MINUTE), 0)
    compact_tombstones: bool = _default("compact_tombstones", False)
    compact_tombstone_retention: int = _option(values.duration(MINUTE), 24 * HOUR)
    compact_memory_bytes: int = _option(values.size(MIN_COMPACT_MEMORY_BYTES), 128 << 20)
    auto_pause_time: int = _default("auto_pause_time", 0)
    auto_pause_disable_if_subscribers: bool = _default("auto_pause_disable_if_subscribers", False)
    dedup_window: int = _default("dedup_window", 2 * MINUTE)
    dedup_max_bytes: int = _option(values.size(1 << 20), 256 << 20)
    nats_acks: bool = _default("nats_acks", False)
    concurrency_control: bool = _default("optimistic_concurrency_control", False)
    encryption: bool = _default("encryption", False)
    encryption_old_keys_file: Path | None = _option(values.file_path(), None)
    compression: str = _default("compression", "none")
    sync_policy: str = _default("sync_policy", "always")
    sync_interval: int = _option(values.duration(MILLISECOND, minimum=1), 50 * MILLISECOND)
    sync_bytes: int = _option(values.size(1), 8_388_608)


@dataclass(frozen=True)
class ClusteringConfig:
    """`clustering.*`: the identity of this server, and its cluster."""

    server_id: str | None = _option(values.name(), None)
    namespace: str = _option(cast("Kind[str]", values.name(DEFAULT_NAMESPACE)), DEFAULT_NAMESPACE)
    host: str | None = _option(values.host_name(), None)
    port: int = _option(values.integer(0, 65535), 0)
    secret: str | None = _option(values.secret(16), None, show=False)
    secret_file: Path | None = _option(values.file_path(), None)
    tls_ca: Path | None = _option(values.file_path(), None)
    rejoin: str | None = _option(values.text(), None)
    stop_wait: int = _option(values.duration(TIMEOUT), 0)
    session_timeout: int = _option(
        values.duration_between(MIN_SESSION_SECONDS, MAX_SESSION_SECONDS), MIN_SESSION_SECONDS * SECOND
    )
    leader_rebalance_enabled: bool = _option(values.boolean(), True)
    upgrade_finish_delay: int = _option(values.duration(TIMEOUT), 24 * 60 * MINUTE)
    raft_snapshot_retain: int = _option(values.integer(), 2)
    raft_snapshot_threshold: int = _option(values.integer(), 8192)
    raft_cache_size: int = _option(values.integer(), 512)
    raft_bootstrap_seed: bool = _option(values.boolean(), False)
    raft_bootstrap_peers: tuple[str, ...] = _option(values.list_of_names(), ())
    raft_max_quorum_size: int = _option(values.integer(), 0)
    replica_max_lag_time: int = _option(values.duration(TIMEOUT), 15 * SECOND)
    replica_max_leader_timeout: int = _option(values.duration(TIMEOUT), 15 * SECOND)
    replica_max_idle_wait: int = _option(values.duration(TIMEOUT), 10 * SECOND)
    replica_fetch_timeout: int = _option(values.duration(TIMEOUT), 3 * SECOND)
    replica_fill_max_rate: int = _option(values.size(note="; 0 means no limit"), 256 << 20)
    min_insync_replicas: int = _default("min_isr", 1, minimum=1)
    replication_max_bytes: int = _option(values.size(1, INT32_MAX), 1_048_576)


@dataclass(frozen=True)
class TlsConfig:
    """`tls.*`: TLS for clients of the gRPC API. It is on when `key` and `cert` are set."""

    key: Path | None = _option(values.file_path(), None)
    cert: Path | None = _option(values.file_path(), None)
    client_auth_enabled: bool = _option(values.boolean(), False)
    client_auth_ca: Path | None = _option(values.file_path(), None)
    client_authz_enabled: bool = _option(values.boolean(), False)
    client_authz_model: Path | None = _option(values.file_path(), None)
    client_authz_policy: Path | None = _option(values.file_path(), None)
    client_authz_tokens: Path | None = _option(values.file_path(), None)
    client_authz_groups_enabled: bool = _option(values.boolean(), False)
    client_authz_audit_allowed: str = _option(values.choice("debug", "info", any_case=True), "debug")
    client_authz_audit_max_rate: int = _option(values.integer(1, INT32_MAX), 100)

    @property
    def enabled(self) -> bool:
        """Whether the gRPC API is served over TLS."""
        return self.key is not None and self.cert is not None


@dataclass(frozen=True)
class NatsConfig:
    """`nats.*`: the NATS servers, the credentials for them, and the embedded NATS server."""

    servers: tuple[str, ...] = _option(values.nats_urls(), ("nats://127.0.0.1:4222",), show=False)
    user: str | None = _option(values.text(), None)
    password: str | None = _option(values.secret(), None, show=False)
    password_file: Path | None = _option(values.file_path(), None)
    token: str | None = _option(values.secret(), None, show=False)
    token_file: Path | None = _option(values.file_path(), None)
    credentials: Path | None = _option(values.file_path(), None)
    tls_cert: Path | None = _option(values.file_path(), None)
    tls_key: Path | None = _option(values.file_path(), None)
    tls_ca: Path | None = _option(values.file_path(), None)
    tls_handshake_first: bool = _option(values.boolean(), False)
    embedded: bool = _option(values.boolean(), False)
    embedded_config: Path | None = _option(values.file_path(), None)


@dataclass(frozen=True)
class BatchConfig:
    """`batch.*`: how many messages one append may hold, and how long it waits for more."""

    max_messages: int = _option(values.integer(1), 1024)
    max_time: int = _option(values.duration(100 * MICROSECOND), 0)


@dataclass(frozen=True)
class LoggingConfig:
    """`logging.*`: what the server logs to standard error."""

    level: str = _option(values.choice("debug", "info", "warn", "error", any_case=True), "info")
    format: str = _option(values.choice("text", "json", any_case=True), "text")
    recovery: bool = _option(values.boolean(), False)
    raft: bool = _option(values.boolean(), False)
    nats: bool = _option(values.boolean(), False)


@dataclass(frozen=True)
class ActivityConfig:
    """`activity.stream.*`: the stream of cluster events."""

    stream_enabled: bool = _option(values.boolean(), False)
    stream_publish_timeout: int = _option(values.duration(TIMEOUT), 5 * SECOND)
    stream_publish_ack_policy: str = _option(values.choice("none", "leader", "all"), "all")


@dataclass(frozen=True)
class CursorsConfig:
    """`cursors.stream.*`: the stream that stores client cursors. 0 partitions turn cursors off."""

    stream_partitions: int = _option(values.integer(0, INT32_MAX), 1)
    stream_replication_factor: int = _option(values.integer(-1, INT32_MAX, "; -1 means three"), -1)
    stream_auto_pause_time: int = _option(values.duration(SECOND), MINUTE)
    index_max_bytes: int = _option(values.size(), 64 << 20)


@dataclass(frozen=True)
class GroupsConfig:
    """`groups.*`: timeouts of consumer groups."""

    consumer_timeout: int = _option(values.duration(TIMEOUT, minimum=1), 15 * SECOND)
    coordinator_timeout: int = _option(values.duration(TIMEOUT), 15 * SECOND)


@dataclass(frozen=True)
class QueuesConfig:
    """`queues.*`: the limit of the state of a work queue in one partition."""

    max_open_jobs: int = _option(values.integer(1, 1_000_000), 100_000)


@dataclass(frozen=True)
class MirrorsConfig:
    """`mirrors.*`: the other clusters whose streams may be mirrored."""

    sources_file: Path | None = _option(values.file_path(), None)


@dataclass(frozen=True)
class TelemetryConfig:
    """`telemetry.*`: accepted so that existing files load. This server never sends telemetry."""

    enabled: bool = _option(values.boolean(), False)
    interval_seconds: int = _option(values.integer(), 86_400)


@dataclass(frozen=True)
class LimitsConfig:
    """`limits.*`: what one connection, one address, or all clients together may use of the gRPC server."""

    connections: int = _option(values.integer(1, INT32_MAX), 10_000)
    connections_per_address: int = _option(values.integer(1, INT32_MAX), 2_000)
    streams_per_connection: int = _option(values.integer(1, INT32_MAX), 10_000)
    request_max_bytes: int = _option(values.size(1, INT32_MAX), 4_194_304)
    headers_max_bytes: int = _option(values.size(1024, INT32_MAX), 16_384)
    request_timeout: int = _option(values.duration(TIMEOUT, minimum=1), 60 * SECOND)
    inflight_max_bytes: int = _option(values.size(1 << 20), 1 << 30)
    inflight_connection_max_bytes: int = _option(values.size(1 << 20), 64 << 20)
    unsent_max_bytes: int = _option(values.size(1 << 20), 256 << 20)
    idle_timeout: int = _option(values.duration(TIMEOUT), HOUR)
    flood_resets: int = _option(values.integer(1, INT32_MAX), 2_000)
    flood_frames: int = _option(values.integer(1, INT32_MAX), 10_000)
    flood_period: int = _option(values.duration(TIMEOUT, minimum=1), 10 * SECOND)
    handshake_timeout: int = _option(values.duration(TIMEOUT, minimum=1), 10 * SECOND)
    keepalive_interval: int = _option(values.duration(TIMEOUT, minimum=1), 30 * SECOND)
    keepalive_timeout: int = _option(values.duration(TIMEOUT, minimum=1), 20 * SECOND)


@dataclass(frozen=True)
class QuotasConfig:
    """`quotas.*`: what each client and each stream may use of this server per second. 0 is no limit."""

    client_publish_bytes: int = _option(values.limit(values.size()), 0)
    client_publish_messages: int = _option(values.limit(values.integer()), 0)
    client_read_bytes: int = _option(values.limit(values.size()), 0)
    stream_publish_bytes: int = _option(values.limit(values.size()), 0)


@dataclass(frozen=True)
class HttpConfig:
    """`http.*`: the endpoint for metrics and health checks."""

    listen: ListenAddress | None = _option(values.listen_address(), None)
    authz_enabled: bool = _option(values.boolean(), False)
    metrics_max_partitions: int = _option(values.integer(), 1000)


@dataclass(frozen=True)
class Config:
    """A complete and checked configuration, as returned by `load`.

    Attributes:
        keyring: the master keys for encryption at rest. None when there is no usable key.
        keyring_problem: why there is no keyring. Empty when there is one.
        warnings: one sentence for each accepted setting that may surprise. The server logs them at start-up.
    """

    listen: ListenAddress | None = _option(values.listen_address(), None)
    host: str | None = _option(values.host_name(), None)
    port: int = _option(values.integer(0, 65535), DEFAULT_PORT)
    external_addresses: tuple[tuple[str, tuple[str, int]], ...] = _option(values.server_addresses(), ())
    data_dir: Path = _option(cast("Kind[Path]", values.file_path()), DEFAULT_DATA_ROOT / DEFAULT_NAMESPACE)
    metadata_cache_max_age: int = _option(values.duration(SECOND), 2 * MINUTE)
    busy_polling: bool = _option(values.boolean(), True)
    streams: StreamsConfig = field(default_factory=StreamsConfig)
    clustering: ClusteringConfig = field(default_factory=ClusteringConfig)
    tls: TlsConfig = field(default_factory=TlsConfig)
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
    keyring: Keyring | None = None
    keyring_problem: str = ""
    warnings: tuple[str, ...] = ()

    @property
    def bind_address(self) -> tuple[str, int]:
        """The (host, port) to listen on: `listen` if set, else `host` and `port`, else all interfaces and
        `port`.

        An IPv6 host has no brackets. An empty host means all interfaces, with IPv4 and IPv6.
        """
        if self.listen is not None:
            return self.listen.host, self.listen.port
        return self.host or "", self.port

    @property
    def client_host(self) -> str | None:
        """`host`, unless it means all interfaces: no client can connect to that."""
        return None if self.host in EVERYWHERE else self.host

    def advertised_address(self, bound_port: int) -> tuple[str, int]:
        """Return the (host, port) that clients are told to connect to. A configured port of 0 stands for
        `bound_port`, that of the listening socket."""
        if self.client_host is not None:
            host, port = self.client_host, self.port
        elif self.listen is not None:
            host, port = "localhost" if self.listen.host in EVERYWHERE else self.listen.host, self.listen.port
        else:
            host, port = "localhost", self.port
        return host, port or bound_port


# The dataclass of each section, by the first word of its keys.
_SECTIONS: dict[str, Any] = {
    item.name: item.default_factory for item in fields(Config) if is_dataclass(item.default_factory)
}


def _options(section: str) -> Iterator[tuple[str, str, Kind[Any]]]:
    """Yield the fields of a section, each with its key and its kind. "" has the keys without a section."""
    for item in fields(_SECTIONS.get(section, Config)):
        if "kind" in item.metadata:
            yield item.name, f"{section}_{item.name}".strip("_").replace("_", "."), item.metadata["kind"]


def all_keys() -> tuple[str, ...]:
    """Return every configuration key in declaration order."""
    return tuple(key for section in ("", *_SECTIONS) for _, key, _ in _options(section))


_KEYS = frozenset(all_keys())


def load(path: str | None, flags: Mapping[str, object], environ: Mapping[str, str]) -> Config:
    """Return the configuration. The command line overrides the environment, which overrides the file.

    Args:
        path: the YAML file, or None. No default location is searched.
        flags: command-line settings by key, as returned by `liftbridge.cli.flags.parse_flags`.

    Raises:
        ConfigError: an unreadable file, an unknown key, an invalid value or an unsupported feature.
    """
    from_file = sources.from_file(path) if path is not None else {}
    sources.check_keys(from_file, _KEYS)
    from_environment, ignored = sources.from_environment(environ, _KEYS)
    settings = with_secrets(from_file)
    settings.update(with_secrets(from_environment))
    settings.update(with_secrets(sources.from_flags(flags)))
    sources.check_keys(settings, _KEYS)
    ignored += apply_image_defaults(settings, from_file, environ)
    given = {key: setting for key, setting in settings.items() if setting.value is not None}
    two_ports = separate_ports(given)
    config = _complete(_build(given), given)
    _check_combinations(config)
    config = _with_keys(config, environ)
    empty = [key for key, setting in settings.items() if setting.value is None and key in SECRETS]
    warnings = [*ignored, *two_ports, *map(_no_secret, empty), *_warnings(config, given, environ)]
    return replace(config, warnings=tuple(warnings))


def _no_secret(key: str) -> str:
    return f"{key} has no value, so there is none; a text that begins with # needs quotes"


def namespace_of(path: str | None, environ: Mapping[str, str]) -> str:
    """Return `clustering.namespace` as `load` would, without a check of anything else in the file. Raises
    ConfigError."""
    key = "clustering.namespace"
    settings = sources.from_file(path) if path is not None else {}
    settings.update(sources.from_environment(environ, (key,))[0])
    given = {key: settings[key]} if key in settings and settings[key].value is not None else {}
    return ClusteringConfig(**_read("clustering", given)).namespace


def _build(given: Mapping[str, Setting]) -> Config:
    sections = {name: section(**_read(name, given)) for name, section in _SECTIONS.items()}
    return Config(**_read("", given), **sections)


def _read(section: str, given: Mapping[str, Setting]) -> dict[str, Any]:
    return {name: kind.read(key, given[key]) for name, key, kind in _options(section) if key in given}


# Defaults that depend on other values


def _complete(config: Config, given: Mapping[str, Setting]) -> Config:
    """Fill in defaults that depend on other values, and replace each zero that means "default"."""
    streams, clustering, nats = config.streams, config.clustering, config.nats
    age = streams.segment_max_age if "streams.segment.max.age" in given else 0
    age = age or streams.retention_max_age
    streams = replace(
        streams,
        segment_max_age=max(age, SECOND) if age else 0,
        segment_max_bytes=streams.segment_max_bytes or 1_073_741_824,
        cleaner_interval=streams.cleaner_interval or 5 * MINUTE,
        compact_max_goroutines=streams.compact_max_goroutines or 10,
        # A retention time for tombstones implies that they are enabled.
        compact_tombstones=(
            streams.compact_tombstones
            if "streams.compact.tombstones" in given
            else "streams.compact.tombstone.retention" in given
        ),
    )
    clustering = replace(clustering, raft_snapshot_threshold=clustering.raft_snapshot_threshold or 8192)
    if "nats.embedded" not in given:
        nats = replace(nats, embedded=nats.embedded_config is not None)
    data_dir = config.data_dir
    if "data.dir" not in given or data_dir is None:  # an empty text is read as None
        data_dir = DEFAULT_DATA_ROOT / clustering.namespace
    return replace(config, streams=streams, clustering=clustering, nats=nats, data_dir=data_dir)


# Checks across keys


def _check_combinations(config: Config) -> None:
    tls, nats = config.tls, config.nats
    _check_pair("tls.key", tls.key, "tls.cert", tls.cert)
    _check_pair("nats.tls.key", nats.tls_key, "nats.tls.cert", nats.tls_cert)
    if tls.client_auth_enabled and not tls.enabled:
        raise ConfigError("tls.client.auth.enabled: true needs TLS; set tls.key and tls.cert too")
    _check_authorization(tls)
    tokens = tls.client_authz_enabled and tls.client_authz_tokens is not None
    if tokens and not tls.enabled and not is_loopback(config.bind_address[0]):
        raise ConfigError(
            "tls.client.authz.tokens without TLS would let tokens cross the network in plain text; "
            "set tls.key and tls.cert, or listen on this machine only (listen: 127.0.0.1:9292)"
        )
    _check_http(config)
    if nats.password is not None and nats.user is None:
        raise ConfigError("nats.password is set without nats.user; set both, or nats.token for a token")
    ways = {"nats.user": nats.user, "nats.token": nats.token, "nats.credentials": nats.credentials}
    used = [key for key, value in ways.items() if value is not None]
    if len(used) > 1:
        raise ConfigError(f"{' and '.join(used)} are different ways to log in to NATS; set one of them")
    if config.cursors.stream_replication_factor == 0:
        raise ConfigError(
            "cursors.stream.replication.factor: 0 is not accepted; give -1 (three, when there are as many "
            "servers) or more"
        )


def _check_authorization(tls: TlsConfig) -> None:
    if not tls.client_authz_enabled:
        return
    if not tls.client_auth_enabled and tls.client_authz_tokens is None:
        raise ConfigError(
            "tls.client.authz.enabled: true needs to know clients; set tls.client.auth.enabled: true, or "
            "tls.client.authz.tokens"
        )
    files = {
        "tls.client.authz.model": tls.client_authz_model,
        "tls.client.authz.policy": tls.client_authz_policy,
    }
    for key, path in files.items():
        if path is None:
            raise ConfigError(f"tls.client.authz.enabled: true needs {key}; name the file there")


def _check_http(config: Config) -> None:
    http, tls = config.http, config.tls
    if not http.authz_enabled:
        return
    if not tls.client_authz_enabled or tls.client_authz_tokens is None:
        raise ConfigError(
            "http.authz.enabled: true needs to know clients by their tokens; set tls.client.authz.enabled "
            "and tls.client.authz.tokens"
        )
    if http.listen is not None and not tls.enabled and not is_loopback(http.listen.host):
        raise ConfigError(
            "http.authz.enabled: true without TLS would let tokens cross the network in plain text; set "
            "tls.key and tls.cert, or an address of this machine as http.listen"
        )


def _check_pair(one: str, one_value: object, other: str, other_value: object) -> None:
    if (one_value is None) != (other_value is None):
        given, missing = (one, other) if other_value is None else (other, one)
        raise ConfigError(f"{given} is set without {missing}; TLS needs both files")


def _with_keys(config: Config, environ: Mapping[str, str]) -> Config:
    """Load the master keys. They are not settings: their text is used verbatim and never shown."""
    streams = config.streams
    try:
        keyring = Keyring.load(environ)
    except MasterKeyError as error:
        if streams.encryption:
            raise ConfigError(f"streams.encryption: true needs a master key: {error}") from None
        return replace(config, keyring_problem=str(error))
    if streams.encryption_old_keys_file is not None:
        try:
            keyring = Keyring.load(environ, streams.encryption_old_keys_file)
        except MasterKeyError as error:
            raise ConfigError(f"{OLD_KEYS_SETTING} cannot be used: {error}") from None
    return replace(config, keyring=keyring)


def _warnings(config: Config, given: Mapping[str, Setting], environ: Mapping[str, str]) -> list[str]:
    found = []
    listen, host = config.listen, config.client_host
    if host is not None and listen is not None and "port" not in given and listen.port != config.port:
        found.append(
            f"listen has port {listen.port}, but clients connect to {host}:{config.port}, because host is "
            "set and port is not; set port to one that clients can reach"
        )
    if config.streams.segment_max_bytes > MAX_SEGMENT_BYTES:
        found.append(
            "streams.segment.max.bytes is more than a segment can have; "
            f"segments get {MAX_SEGMENT_BYTES} bytes"
        )
    if config.tls.client_auth_ca is not None and not config.tls.client_auth_enabled:
        found.append("tls.client.auth.ca has no effect while tls.client.auth.enabled is false")
    if config.clustering.tls_ca is not None and not config.tls.enabled:
        found.append("clustering.tls.ca has no effect without tls.cert and tls.key")
    for key, file in (("policy", config.tls.client_authz_policy), ("tokens", config.tls.client_authz_tokens)):
        if file is not None and not config.tls.client_authz_enabled:
            found.append(f"tls.client.authz.{key} has no effect while tls.client.authz.enabled is false")
    if config.nats.embedded_config is not None and not config.nats.embedded:
        found.append("nats.embedded.config has no effect while nats.embedded is false")
    servers = given.get("nats.servers")
    if servers is not None and servers.origin == sources.COMMAND_LINE and "@" in str(servers.value):
        found.append(
            "--nats-servers has a password or token, which everybody on this machine can see in the list of "
            "processes (ps); use nats.user with nats.password.file, or nats.token.file"
        )
    if config.keyring is None and environ.get(VARIABLE):
        found.append(f"{config.keyring_problem}; without one no encrypted stream can be created or read")
    elif config.keyring is None and config.streams.encryption_old_keys_file is not None:
        found.append(f"{OLD_KEYS_SETTING} has no effect while {VARIABLE} is not set")
    return found
