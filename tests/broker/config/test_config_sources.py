"""Configuration from files, environment and flags: syntax, precedence and errors."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest

from liftbridge.broker.config import ConfigError, ServerConfig, all_keys, load

MINUTE = 60 * 10**9
HOUR = 60 * MINUTE

# A value for every key of the original that is not its default and not a feature still missing.
ORIGINAL: dict[str, tuple[str, Callable[[ServerConfig], object], object]] = {
    "listen": ("127.0.0.1:5050", lambda c: (c.listen.host, c.listen.port), ("127.0.0.1", 5050)),
    "host": ("my-host", lambda c: c.host, "my-host"),
    "port": ("5050", lambda c: c.port, 5050),
    "data.dir": ("/foo", lambda c: c.data_dir, Path("/foo")),
    "metadata.cache.max.age": ("1m", lambda c: c.metadata_cache_max_age, MINUTE),
    "logging.level": ("DEBUG", lambda c: c.logging.level, "debug"),
    "logging.recovery": ("true", lambda c: c.logging.recovery, True),
    "logging.raft": ("true", lambda c: c.logging.raft, True),
    "logging.nats": ("true", lambda c: c.logging.nats, True),
    "batch.max.messages": ("10", lambda c: c.batch.max_messages, 10),
    "batch.max.time": ("1s", lambda c: c.batch.max_time, 10**9),
    "tls.key": ("k.pem", lambda c: c.tls.key, Path("k.pem")),
    "tls.cert": ("c.pem", lambda c: c.tls.cert, Path("c.pem")),
    "tls.client.auth.enabled": ("true", lambda c: c.tls.client_auth_enabled, True),
    "tls.client.auth.ca": ("ca.pem", lambda c: c.tls.client_auth_ca, Path("ca.pem")),
    "tls.client.authz.enabled": ("false", lambda c: c.tls.client_authz_enabled, False),
    "tls.client.authz.model": ("m.conf", lambda c: c.tls.client_authz_model, Path("m.conf")),
    "tls.client.authz.policy": ("p.csv", lambda c: c.tls.client_authz_policy, Path("p.csv")),
    "nats.servers": ("[nats://a:1, nats://b:2]", lambda c: c.nats.servers, ("nats://a:1", "nats://b:2")),
    "nats.user": ("joe", lambda c: c.nats.user, "joe"),
    "nats.password": ("pass", lambda c: c.nats.password, "pass"),
    "nats.tls.cert": ("nc.pem", lambda c: c.nats.tls_cert, Path("nc.pem")),
    "nats.tls.key": ("nk.pem", lambda c: c.nats.tls_key, Path("nk.pem")),
    "nats.tls.ca": ("nca.pem", lambda c: c.nats.tls_ca, Path("nca.pem")),
    "nats.embedded": ("true", lambda c: c.nats.embedded, True),
    "nats.embedded.config": ("n.conf", lambda c: c.nats.embedded_config, Path("n.conf")),
    "streams.retention.max.bytes": ("1024", lambda c: c.streams.retention_max_bytes, 1024),
    "streams.retention.max.messages": ("100", lambda c: c.streams.retention_max_messages, 100),
    "streams.retention.max.age": ("1h", lambda c: c.streams.retention_max_age, HOUR),
    "streams.cleaner.interval": ("1m", lambda c: c.streams.cleaner_interval, MINUTE),
    "streams.segment.max.bytes": ("64", lambda c: c.streams.segment_max_bytes, 64),
    "streams.segment.max.age": ("1m", lambda c: c.streams.segment_max_age, MINUTE),
    "streams.compact.enabled": ("true", lambda c: c.streams.compact_enabled, True),
    "streams.compact.max.goroutines": ("2", lambda c: c.streams.compact_max_goroutines, 2),
    "streams.auto.pause.time": ("5m", lambda c: c.streams.auto_pause_time, 5 * MINUTE),
    "streams.auto.pause.disable.if.subscribers": (
        "true",
        lambda c: c.streams.auto_pause_disable_if_subscribers,
        True,
    ),
    "streams.concurrency.control": ("true", lambda c: c.streams.concurrency_control, True),
    "streams.encryption": ("false", lambda c: c.streams.encryption, False),
    "clustering.server.id": ("foo", lambda c: c.clustering.server_id, "foo"),
    "clustering.namespace": ("bar", lambda c: c.clustering.namespace, "bar"),
    "clustering.secret": ("0123456789abcdef", lambda c: c.clustering.secret, "0123456789abcdef"),
    "clustering.tls.ca": ("sca.pem", lambda c: c.clustering.tls_ca, Path("sca.pem")),
    "clustering.raft.snapshot.retain": ("10", lambda c: c.clustering.raft_snapshot_retain, 10),
    "clustering.raft.snapshot.threshold": ("100", lambda c: c.clustering.raft_snapshot_threshold, 100),
    "clustering.raft.cache.size": ("5", lambda c: c.clustering.raft_cache_size, 5),
    "clustering.raft.bootstrap.seed": ("true", lambda c: c.clustering.raft_bootstrap_seed, True),
    "clustering.raft.bootstrap.peers": (
        "[a, b]",
        lambda c: c.clustering.raft_bootstrap_peers,
        ("a", "b"),
    ),
    "clustering.raft.max.quorum.size": ("5", lambda c: c.clustering.raft_max_quorum_size, 5),
    "clustering.replica.max.lag.time": ("1m", lambda c: c.clustering.replica_max_lag_time, MINUTE),
    "clustering.replica.max.leader.timeout": (
        "30s",
        lambda c: c.clustering.replica_max_leader_timeout,
        MINUTE // 2,
    ),
    "clustering.replica.max.idle.wait": ("2s", lambda c: c.clustering.replica_max_idle_wait, 2 * 10**9),
    "clustering.replica.fetch.timeout": ("2s", lambda c: c.clustering.replica_fetch_timeout, 2 * 10**9),
    "clustering.min.insync.replicas": ("2", lambda c: c.clustering.min_insync_replicas, 2),
    "clustering.replication.max.bytes": ("1024", lambda c: c.clustering.replication_max_bytes, 1024),
    "activity.stream.enabled": ("false", lambda c: c.activity.stream_enabled, False),
    "activity.stream.publish.timeout": ("1m", lambda c: c.activity.stream_publish_timeout, MINUTE),
    "activity.stream.publish.ack.policy": (
        "leader",
        lambda c: c.activity.stream_publish_ack_policy,
        "leader",
    ),
    "cursors.stream.partitions": ("2", lambda c: c.cursors.stream_partitions, 2),
    "cursors.stream.replication.factor": ("3", lambda c: c.cursors.stream_replication_factor, 3),
    "cursors.index.max.bytes": ("1048576", lambda c: c.cursors.index_max_bytes, 1_048_576),
    "cursors.stream.auto.pause.time": ("5m", lambda c: c.cursors.stream_auto_pause_time, 5 * MINUTE),
    "groups.consumer.timeout": ("1m", lambda c: c.groups.consumer_timeout, MINUTE),
    "groups.coordinator.timeout": ("2m", lambda c: c.groups.coordinator_timeout, 2 * MINUTE),
    "telemetry.enabled": ("true", lambda c: c.telemetry.enabled, True),
    "telemetry.interval.seconds": ("60", lambda c: c.telemetry.interval_seconds, 60),
}
OURS: dict[str, tuple[str, Callable[[ServerConfig], object], object]] = {
    "nats.embedded.listen": (":4333", lambda c: c.nats.embedded_listen.port, 4333),
    "base.dir": ("/", lambda c: c.base_dir, Path("/")),
    "nats.embedded.program": ("n", lambda c: c.nats.embedded_program, Path("n")),
    "mirrors.sources.file": ("sources", lambda c: c.mirrors.sources_file, Path("sources")),
    "queues.max.open.jobs": ("7", lambda c: c.queues.max_open_jobs, 7),
    "quotas.client.publish.bytes": ("7", lambda c: c.quotas.client_publish_bytes, 7),
    "quotas.client.publish.messages": ("7", lambda c: c.quotas.client_publish_messages, 7),
    "quotas.client.read.bytes": ("7", lambda c: c.quotas.client_read_bytes, 7),
    "quotas.stream.publish.bytes": ("7", lambda c: c.quotas.stream_publish_bytes, 7),
    "busy.polling": ("false", lambda c: c.busy_polling, False),
    "clustering.replica.fill.max.rate": ("7", lambda c: c.clustering.replica_fill_max_rate, 7),
    "nats.standby.max.bytes": ("7", lambda c: c.nats.standby_max_bytes, 7),
    "logging.format": ("JSON", lambda c: c.logging.format, "json"),
    "clustering.host": ("127.0.0.2", lambda c: c.clustering.host, "127.0.0.2"),
    "clustering.port": ("19292", lambda c: c.clustering.port, 19292),
    "clustering.rejoin": ("2027", lambda c: c.clustering.rejoin, "2027"),
    "clustering.zone": ("eu-west-1a", lambda c: c.clustering.zone, "eu-west-1a"),
    "clustering.machine": ("node7.example", lambda c: c.clustering.machine, "node7.example"),
    "clustering.session.timeout": ("10s", lambda c: c.clustering.session_timeout, 10_000_000_000),
    "clustering.leader.rebalance.enabled": ("false", lambda c: c.clustering.leader_rebalance_enabled, False),
    "clustering.upgrade.finish.delay": ("90s", lambda c: c.clustering.upgrade_finish_delay, 90_000_000_000),
    "clustering.stop.wait": ("90s", lambda c: c.clustering.stop_wait, 90_000_000_000),
    "external.addresses": (
        "[a=b:1, c=d:2]",
        lambda c: c.external_addresses,
        (("a", ("b", 1)), ("c", ("d", 2))),
    ),
    "nats.tls.handshake.first": ("true", lambda c: c.nats.tls_handshake_first, True),
    "tls.client.authz.tokens": ("t", lambda c: c.tls.client_authz_tokens, Path("t")),
    "http.authz.enabled": ("false", lambda c: c.http.authz_enabled, False),
    "tls.client.authz.groups.enabled": ("true", lambda c: c.tls.client_authz_groups_enabled, True),
    "tls.client.authz.audit.allowed": ("INFO", lambda c: c.tls.client_authz_audit_allowed, "info"),
    "tls.client.authz.audit.max.rate": ("7", lambda c: c.tls.client_authz_audit_max_rate, 7),
    "limits.connections.per.address": ("7", lambda c: c.limits.connections_per_address, 7),
    "limits.request.timeout": ("1m", lambda c: c.limits.request_timeout, MINUTE),
    "limits.inflight.max.bytes": ("2000000", lambda c: c.limits.inflight_max_bytes, 2_000_000),
    "limits.inflight.connection.max.bytes": (
        "2000000",
        lambda c: c.limits.inflight_connection_max_bytes,
        2_000_000,
    ),
    "limits.unsent.max.bytes": ("2000000", lambda c: c.limits.unsent_max_bytes, 2_000_000),
    "limits.idle.timeout": ("0", lambda c: c.limits.idle_timeout, 0),
    "limits.flood.resets": ("7", lambda c: c.limits.flood_resets, 7),
    "limits.flood.frames": ("7", lambda c: c.limits.flood_frames, 7),
    "limits.flood.period": ("1s", lambda c: c.limits.flood_period, 10**9),
    "nats.token": ("s3cret", lambda c: c.nats.token, "s3cret"),
    "clustering.secret.file": ("a-secret", lambda c: c.clustering.secret, "sixteen characters"),
    "transition.accept.plaintext": ("true", lambda c: c.transition.accept_plaintext, True),
    "transition.accept.no.certificate": ("true", lambda c: c.transition.accept_no_certificate, True),
    "transition.accept.no.secret": ("true", lambda c: c.transition.accept_no_secret, True),
    "transition.old.secret": ("fedcba9876543210", lambda c: c.transition.old_secret, "fedcba9876543210"),
    "transition.old.secret.file": ("a-secret", lambda c: c.transition.old_secret, "sixteen characters"),
    "nats.password.file": ("a-secret", lambda c: c.nats.password, "sixteen characters"),
    "nats.token.file": ("a-secret", lambda c: c.nats.token, "sixteen characters"),
    "nats.credentials": ("user.creds", lambda c: c.nats.credentials, Path("user.creds")),
    "streams.encryption.old.keys.file": (
        "old-keys",
        lambda c: c.streams.encryption_old_keys_file,
        Path("old-keys"),
    ),
    "streams.compression": ("ZSTD", lambda c: c.streams.compression, "zstd"),
    "streams.cleaner.workers": ("3", lambda c: c.streams.cleaner_workers, 3),
    "streams.cleaner.max.rate": ("5", lambda c: c.streams.cleaner_max_rate, 5),
    "streams.scrub.interval": ("1h", lambda c: c.streams.scrub_interval, HOUR),
    "streams.scrub.rate": ("5", lambda c: c.streams.scrub_rate, 5),
    "streams.compact.min.dirty.percent": ("0", lambda c: c.streams.compact_min_dirty_percent, 0),
    "streams.compact.min.lag": ("1s", lambda c: c.streams.compact_min_lag, 10**9),
    "streams.compact.max.lag": ("1m", lambda c: c.streams.compact_max_lag, MINUTE),
    "streams.compact.tombstones": ("true", lambda c: c.streams.compact_tombstones, True),
    "streams.compact.tombstone.retention": ("1h", lambda c: c.streams.compact_tombstone_retention, HOUR),
    "streams.compact.memory.bytes": ("4096", lambda c: c.streams.compact_memory_bytes, 4096),
    "streams.dedup.window": ("0", lambda c: c.streams.dedup_window, 0),
    "streams.dedup.max.bytes": ("1048576", lambda c: c.streams.dedup_max_bytes, 1 << 20),
    "streams.producers.max.bytes": ("1048576", lambda c: c.streams.producers_max_bytes, 1 << 20),
    "streams.nats.acks": ("true", lambda c: c.streams.nats_acks, True),
    "streams.disk.min.free": ("4096", lambda c: c.streams.disk_min_free, 4096),
    "streams.segment.preallocate.bytes": ("4096", lambda c: c.streams.segment_preallocate_bytes, 4096),
    "streams.replication.factor.cap": ("1", lambda c: c.streams.replication_factor_cap, 1),
    "streams.max.partitions": ("7", lambda c: c.streams.max_partitions, 7),
    "streams.read.cache.max.bytes": ("0", lambda c: c.streams.read_cache_max_bytes, 0),
    "streams.durability": ("replicated", lambda c: c.streams.durability, "replicated"),
    "streams.sync.policy": ("interval", lambda c: c.streams.sync_policy, "interval"),
    "streams.sync.interval": ("10ms", lambda c: c.streams.sync_interval, 10**7),
    "streams.sync.bytes": ("1024", lambda c: c.streams.sync_bytes, 1024),
    "streams.write.ahead.bytes": ("0", lambda c: c.streams.write_ahead_bytes, 0),
    "limits.connections": ("5", lambda c: c.limits.connections, 5),
    "limits.streams.per.connection": ("6", lambda c: c.limits.streams_per_connection, 6),
    "limits.request.max.bytes": ("7", lambda c: c.limits.request_max_bytes, 7),
    "limits.headers.max.bytes": ("8192", lambda c: c.limits.headers_max_bytes, 8192),
    "limits.handshake.timeout": ("1s", lambda c: c.limits.handshake_timeout, 10**9),
    "limits.keepalive.interval": ("1m", lambda c: c.limits.keepalive_interval, MINUTE),
    "http.listen": (
        "127.0.0.1:9300",
        lambda c: (c.http.listen.host, c.http.listen.port),
        ("127.0.0.1", 9300),
    ),
    "http.metrics.max.partitions": ("0", lambda c: c.http.metrics_max_partitions, 0),
    "limits.keepalive.timeout": ("2s", lambda c: c.limits.keepalive_timeout, 2 * 10**9),
}
# Keys that need another one beside them, or exclude it.
PARTNERS = {
    "transition.accept.plaintext": ["tls.key", "tls.cert"],
    "transition.accept.no.certificate": [
        "tls.key",
        "tls.cert",
        "tls.client.auth.enabled",
        "tls.client.auth.ca",
    ],
    "transition.accept.no.secret": ["clustering.secret"],
    "transition.old.secret": ["clustering.secret"],
    "transition.old.secret.file": ["clustering.secret"],
    "tls.key": ["tls.cert"],
    "tls.cert": ["tls.key"],
    "tls.client.auth.enabled": ["tls.key", "tls.cert", "tls.client.auth.ca"],
    "tls.client.auth.ca": ["tls.key", "tls.cert", "tls.client.auth.enabled"],
    "tls.client.authz.model": ["tls.client.authz.enabled"],
    "tls.client.authz.policy": ["tls.client.authz.enabled"],
    "tls.client.authz.tokens": ["tls.client.authz.enabled"],
    "clustering.tls.ca": ["tls.key", "tls.cert"],
    "nats.tls.handshake.first": ["nats.tls.ca"],
    "nats.tls.key": ["nats.tls.cert"],
    "nats.tls.cert": ["nats.tls.key"],
    "nats.password": ["nats.user"],
    "nats.password.file": ["nats.user"],
}

Load = Callable[..., ServerConfig]


@pytest.fixture(name="load_text")
def _load_text(tmp_path: Path) -> Load:
    """Loads a file with the given text."""

    def load_text(
        text: str, flags: Mapping[str, object] | None = None, environ: Mapping[str, str] | None = None
    ) -> ServerConfig:
        path = tmp_path / "lift.yaml"
        path.write_text(text, encoding="utf-8")
        return load(str(path), flags or {}, environ or {})

    return load_text


def nested(lines: Mapping[str, str]) -> str:
    """Write keys as fully nested YAML; a section that also has a value of its own keeps the dotted form."""
    tree: dict[str, Any] = {}
    for key, value in lines.items():
        node, words = tree, key.split(".")
        if key.startswith("nats.embedded."):
            words = key.split(".", 1)
        for word in words[:-1]:
            node = node.setdefault(word, {})
        node[words[-1]] = value
    return "\n".join(_indented(tree, 0))


def _indented(tree: dict[str, Any], depth: int) -> list[str]:
    lines = []
    for word, value in tree.items():
        if isinstance(value, dict):
            lines += ["  " * depth + f"{word}:", *_indented(value, depth + 1)]
        else:
            lines.append("  " * depth + f"{word}: {value}")
    return lines


def test_test_tables_contain_every_key() -> None:
    assert sorted(all_keys()) == sorted(ORIGINAL | OURS)


@pytest.mark.parametrize("write", [nested, lambda lines: "\n".join(f"{k}: {v}" for k, v in lines.items())])
def test_original_file_with_every_key_loads(load_text: Load, write: Callable[..., str]) -> None:
    config = load_text(write({key: text for key, (text, _, _) in ORIGINAL.items()}))
    for key, (_, get, expected) in ORIGINAL.items():
        assert get(config) == expected, key


def _with_partners(key: str) -> dict[str, str]:
    table = ORIGINAL | OURS
    return {name: table[name][0] for name in [key, *PARTNERS.get(key, [])]}


@pytest.mark.parametrize("key", sorted(ORIGINAL | OURS))
def test_each_key_is_read_from_file_environment_and_flags(
    key: str, load_text: Load, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a-secret").write_text("sixteen characters\n")
    _, get, expected = (ORIGINAL | OURS)[key]
    given = _with_partners(key)
    bare = {name: value.strip("[]") for name, value in given.items()}
    assert get(load_text(nested(given))) == expected
    assert get(load_text("\n".join(f"{name.upper()}: {value}" for name, value in given.items()))) == expected
    assert get(load(None, bare, {})) == expected
    assert get(load(None, {}, {f"LIFTBRIDGE_{k.upper()}": v for k, v in bare.items()})) == expected
    underscored = {f"LIFTBRIDGE_{k.upper().replace('.', '_')}": v for k, v in bare.items()}
    assert get(load(None, {}, underscored)) == expected


@pytest.mark.parametrize(
    "text",
    [
        "streams:\n  retention:\n    max:\n      age: 1h",
        "streams.retention.max.age: 1h",
        "streams:\n  retention.max:\n    age: 1h",
        "streams.retention:\n  max.age: 1h",
        "streams: {retention: {max.age: 1h}}",
        "STREAMS:\n  Retention.MAX:\n    aGe: '1h'",
        "streams.retention.max.age: 3600000000000",
        "streams.retention.max.age: '3600000000000'",
        "%YAML 1.1\n---\nstreams.retention.max.age: 60m0s",
        "streams: {retention.max.age: &age 1h}",
    ],
)
def test_dotted_and_nested_keys_are_equal(load_text: Load, text: str) -> None:
    assert load_text(text).streams.retention_max_age == HOUR


@pytest.mark.parametrize(
    "text",
    [
        "",
        "---",
        "---\n...\n",
        "# nothing\n",
        "~",
        "nats: {}",
        "nats:",
        'clustering: ""',
        "port:",
        "data.dir: ''",
    ],
)
def test_empty_file_gives_defaults(load_text: Load, text: str) -> None:
    assert load_text(text) == load(None, {}, {})


def test_defaults_have_documented_values() -> None:
    config = load(None, {}, {})
    assert config.data_dir.parts[-3:] == ("share", "liftbridge", "liftbridge-default")
    assert (config.streams.retention_max_age, config.streams.segment_max_age) == (None, 168 * HOUR)
    assert (config.streams.sync_policy, config.streams.sync_interval) == ("always", 50 * 10**6)
    assert config.streams.sync_bytes == 8_388_608
    assert config.nats.servers == ("nats://127.0.0.1:4222",)
    assert config.clustering.server_id is None
    assert not config.telemetry.enabled
    assert not config.nats.embedded
    assert config.warnings == ()


def test_flags_override_environment_and_environment_overrides_file(load_text: Load) -> None:
    text = "port: 1\nhost: file\nlogging.level: warn"
    environ = {"LIFTBRIDGE_PORT": "2", "LIFTBRIDGE_HOST": "env", "LIFTBRIDGE_NO_SUCH_KEY": "x"}
    config = load_text(text, {"port": 3}, environ)
    assert (config.port, config.host, config.logging.level) == (3, "env", "warn")


def test_an_empty_environment_variable_counts_as_unset(load_text: Load) -> None:
    assert load_text("port: 1", {}, {"LIFTBRIDGE_PORT": ""}).port == 1


@pytest.mark.parametrize("service", ["LIFTBRIDGE", "LIFTBRIDGE_CLUSTERING"])
def test_service_port_variable_of_kubernetes_is_ignored(load_text: Load, service: str) -> None:
    config = load_text("port: 1", {}, {f"{service}_PORT": "tcp://10.0.0.1:9292"})
    assert config.port == 1
    assert config.warnings == (
        f"{service}_PORT=tcp://10.0.0.1:9292 is ignored: Kubernetes set it for a service",
    )


def test_line_break_at_the_end_of_a_variable_is_left_out(load_text: Load) -> None:
    environment = {"LIFTBRIDGE_NATS_USER": "lift\n", "LIFTBRIDGE_NATS_PASSWORD": " a b \r\n"}
    config = load_text("", {}, environment)
    assert (config.nats.user, config.nats.password) == ("lift", " a b ")


@pytest.mark.parametrize("limit", ["max.bytes", "max.messages", "max.age"])
def test_retention_of_minus_one_means_no_limit(load_text: Load, limit: str) -> None:
    assert load_text(f"streams.retention.{limit}: -1") == load_text(f"streams.retention.{limit}: 0")


def test_segment_size_above_maximum_is_reported(load_text: Load) -> None:
    config = load_text("streams.segment.max.bytes: 4GiB")
    assert config.warnings == (
        "streams.segment.max.bytes is more than a segment can have; segments get 2147483647 bytes",
    )


def test_conflicting_spellings_of_a_variable_are_rejected() -> None:
    both = {"LIFTBRIDGE_LOGGING_LEVEL": "debug", "LIFTBRIDGE_LOGGING.LEVEL": "error"}
    with pytest.raises(ConfigError, match=r"LIFTBRIDGE_LOGGING_LEVEL and LIFTBRIDGE_LOGGING\.LEVEL differ"):
        load(None, {}, both)
    both["LIFTBRIDGE_LOGGING.LEVEL"] = "debug"
    assert load(None, {}, both).logging.level == "debug"


def test_lists_in_the_environment_are_split_at_commas_and_blanks() -> None:
    servers = load(None, {}, {"LIFTBRIDGE_NATS_SERVERS": "nats://a:1,nats://b:2 nats://c:3"}).nats.servers
    assert servers == ("nats://a:1", "nats://b:2", "nats://c:3")


def test_file_of_gufo_liftbridge_test_helper_loads(load_text: Load) -> None:
    text = "\nlisten: 127.0.0.1:9292\ncursors:\n    stream.auto.pause.time: 0\n    stream.partitions: 1\n"
    flags = {"data.dir": "/x", "nats.embedded": True, "clustering.raft.bootstrap.seed": True}
    config = load_text(text, flags)
    assert config.bind_address == ("127.0.0.1", 9292)
    assert (config.cursors.stream_partitions, config.cursors.stream_auto_pause_time) == (1, 0)
    assert config.nats.embedded and config.clustering.raft_bootstrap_seed
    assert not config.warnings


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("foo: 1", r'unknown configuration key "foo" \(.*lift.yaml, line 1\)'),
        ("nats:\n  foo: {bar: 1}", r'"nats.foo.bar"'),
        ("streams: {retention.max.aeg: 1h}", r"did you mean streams\.retention\.max\.age"),
        ("nats: x", r'unknown configuration key "nats".*section.*such as nats\.'),
        ("port: {number: 1}", r'"port.number"'),
        ("<<: {port: 1}", '"<<.port"'),
        ("port: 1\nPort: 2", "port is given twice, in lines 1 and 2"),
        (
            "streams.retention:\n  max.age: 1h\nstreams:\n  retention.max: {age: 1h}",
            "twice, in lines 2 and 4",
        ),
        ("port: abc", r'port: the value "abc" \(.*lift.yaml, line 1\) is not accepted; give a whole number'),
        ("port: 65536", "at most 65535"),
        ("port: [1]", "port.*a list.*whole number"),
        ("port: 1.5", "port.*whole number"),
        ("streams.retention.max.bytes: 1M", "streams.retention.max.bytes.*1M.*512MiB"),
        (
            "streams.retention.max.age: 604800",
            r"streams.retention.max.age: .*\"604800\" \(.*, line 1\).*write 604800s for seconds",
        ),
        ("streams.retention.max.age: 7 days", "write 7d"),
        ("logging.level: verbose", "logging.level.*verbose.*one of debug, info, warn, error"),
        ("activity.stream.publish.ack.policy: ALL", "none, leader, all"),
        ("listen: localhost", "listen.*host:port"),
        ("clustering.session.timeout: 2999ms", "from 3s to 60s"),  # the lease would leave no margin
        ("clustering.session.timeout: 10", "from 3s to 60s"),
        ("clustering.session.timeout: 2m", "from 3s to 60s"),
        ("streams.sync.policy: sometimes", "one of always, interval, never"),
        ("streams.compression: gzip", "streams.compression.*gzip.*one of none, lz4, zstd"),
        ("clustering.server.id: a.b", "clustering.server.id"),
        ("nats.servers: [{a: b}]", "nats.servers: a list may contain only strings"),
        ("nats.servers: [~]", "a list may contain only strings"),
        ("? [a]\n: b", "a key must be a plain string"),
        ("- port", "mapping of keys"),
        ("just text", "mapping of keys"),
        ("port: [", "lift.yaml, line 1.*not valid YAML"),
        ("a: 1\n--- \nb: 2", "not valid YAML"),
        ("port: *nope", r"line 1.*a value that begins with \* needs quotes"),
        ("clustering.secret: !correct-horse-battery", "line 1.*a value that begins with ! needs quotes"),
        ("clustering.secret: &correct-horse-battery", "line 1.*a value that begins with & needs quotes"),
        ("a\0b: 1", "not valid YAML"),
        ("tls.key: k.pem", "tls.key is set without tls.cert"),
        ("tls.cert: k.pem", "tls.cert is set without tls.key"),
        ("nats.tls.cert: k.pem", "nats.tls.cert is set without nats.tls.key"),
        ("tls.client.auth.enabled: true", "needs TLS"),
        ("tls: {key: a, cert: b, client.authz.enabled: true}", "set tls.client.auth.enabled: true"),
        (
            "tls: {key: a, cert: b, client.auth.enabled: true, client.authz: {enabled: true, model: m}}",
            "needs tls.client.authz.policy",
        ),
        (
            "listen: :9292\ntls.client.authz: {enabled: true, model: m, policy: p, tokens: t}",
            "tokens without TLS would let tokens cross the network",
        ),
        (
            "tls: {key: a, cert: b, client.auth.enabled: true, "
            "client.authz: {enabled: true, model: m, policy: p}}\nhttp.authz.enabled: true",
            "http.authz.enabled: true needs to know clients by their tokens",
        ),
        (
            "listen: localhost:0\ntls.client.authz: {enabled: true, model: m, policy: p, tokens: t}\n"
            "http: {authz.enabled: true, listen: ':9300'}",
            "http.authz.enabled: true without TLS",
        ),
        ("transition.accept.plaintext: true", "transition.accept.plaintext is set without tls.cert"),
        ("transition.accept.no.certificate: true", "is set without tls.client.auth.enabled"),
        ("transition.accept.no.secret: true", "is set without clustering.secret"),
        ("transition.old.secret: 0123456789abcdef", "is set without clustering.secret"),
        ("{clustering.secret: 0123456789abcdef, transition.old.secret: 0123456789abcdef}", "is the same as"),
        (
            "clustering.secret: 0123456789abcdef\n"
            "transition: {old.secret: fedcba9876543210, accept.no.secret: true}",
            "are both set",
        ),
        (
            "tls: {key: k, cert: c, client.authz: {enabled: true, model: m, policy: p, tokens: t}}\n"
            "listen: :9292\ntransition.accept.plaintext: true",
            "would let tokens cross the network",
        ),
        ("nats.password: secret", "nats.password is set without nats.user"),
        ("nats: {user: a, token: b}", "nats.user and nats.token are different ways"),
        ("nats: {token: a, credentials: b}", "nats.token and nats.credentials are different ways"),
        ("cursors.stream.replication.factor: 0", "cursors.stream.replication.factor: 0"),
    ],
)
def test_errors_in_a_file_are_named(load_text: Load, text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load_text(text)


def test_unknown_flag_key_or_bad_variable_is_an_error() -> None:
    with pytest.raises(ConfigError, match=r'"prt" \(command line\); did you mean port\?'):
        load(None, {"prt": 1}, {})
    with pytest.raises(ConfigError, match=r'port: the value "x" \(environment variable LIFTBRIDGE_PORT\)'):
        load(None, {}, {"LIFTBRIDGE_PORT": "x"})


@pytest.mark.parametrize("path", ["no/such/file.yaml", ".", "a\0b"])
def test_unreadable_file_is_named(path: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot read the configuration file"):
        load(str(tmp_path / path), {}, {})


def test_text_values_are_not_converted(load_text: Load) -> None:
    for word in ("no", "1e5", "007", "2024-01-01", "0x10", "1:30", "true"):
        assert load_text(f"clustering.server.id: {word}").clustering.server_id == word
    assert load_text("nats: {user: a, password: 0123}").nats.password == "0123"
    assert load_text("nats: {user: a, password: ' x '}").nats.password == " x "


def test_the_default_data_directory_follows_the_namespace(load_text: Load) -> None:
    assert load_text("clustering.namespace: ns1").data_dir.name == "ns1"
    assert load_text("clustering.namespace: ''").data_dir.name == "liftbridge-default"
    assert load_text("clustering.namespace: ns1", {"data.dir": "/d"}).data_dir == Path("/d")


@pytest.mark.parametrize(
    ("text", "embedded"),
    [
        ("nats.embedded: false", False),
        ("nats.embedded: true", True),
        ("nats.embedded.config: n.conf", True),
        ("nats: {embedded: false, embedded.config: n.conf}", False),
        ("nats: {embedded: {config: n.conf}}", True),
    ],
)
def test_embedded_nats_settings_are_read(load_text: Load, text: str, embedded: bool) -> None:
    assert load_text(text).nats.embedded is embedded


@pytest.mark.parametrize(
    ("text", "age"),
    [
        ("streams.retention.max.age: 1h", HOUR),
        ("streams: {retention.max.age: 1h, segment.max.age: 0}", HOUR),
        ("streams: {retention.max.age: 1h, segment.max.age: 5m}", 5 * MINUTE),
        ("streams: {retention.max.age: 0}", 0),
        ("streams: {retention.max.age: 0, segment.max.age: 5m}", 5 * MINUTE),
        ("streams: {segment.max.age: 5ms}", 10**9),
    ],
)
def test_segment_age_defaults_to_retention_age(load_text: Load, text: str, age: int) -> None:
    assert load_text(text).streams.segment_max_age == age


def test_zero_means_default_for_some_keys(load_text: Load) -> None:
    config = load_text(
        "streams: {segment.max.bytes: 0, cleaner.interval: 0, compact.max.goroutines: 0}\n"
        "clustering.raft.snapshot.threshold: 0"
    )
    assert config.streams.segment_max_bytes == 1 << 30
    assert config.streams.cleaner_interval == 5 * MINUTE
    assert config.streams.compact_max_goroutines == 10
    assert config.clustering.raft_snapshot_threshold == 8192


@pytest.mark.parametrize(
    ("text", "deletes"),
    [
        ("", False),
        ("streams.compact.enabled: true", False),
        ("streams.compact.tombstones: true", True),
        ("streams.compact.tombstone.retention: 24h", True),
        ("streams.compact.tombstone.retention: 0", True),
        ("streams.compact: {tombstone.retention: 24h, tombstones: false}", False),
    ],
)
def test_tombstones_are_off_by_default(load_text: Load, text: str, deletes: bool) -> None:
    assert load_text(text).streams.compact_tombstones is deletes


def test_nats_tls_requires_only_a_ca(load_text: Load) -> None:
    assert load_text("nats.tls.ca: ca.pem").nats.tls_ca == Path("ca.pem")


def test_repr_shows_no_secret(load_text: Load) -> None:
    config = load_text("nats: {user: joe, password: hunter2, servers: 'nats://u:hunter2@a'}")
    assert "hunter2" not in repr(config) and config.nats.password == "hunter2"
    assert "hunter2" not in repr(load_text("nats.token: hunter2"))
    assert "hunter2" not in repr(load_text("clustering.secret: hunter2hunter2hunter2"))


def test_short_cluster_secret_is_rejected_without_showing_it(load_text: Load) -> None:
    with pytest.raises(ConfigError, match="at least 16 characters") as caught:
        load_text("clustering.secret: hunter2")
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("content", "text"),
    [
        (None, "No such file"),
        (b"", "is empty"),
        (b"\n", "is empty"),
        (b"\xff\n", "not UTF-8"),
        (b"hunter2\n" * 1000, "more than 4,096 bytes"),
        (b"hunter2\nhunter2\n", "clustering.secret: the value .* one line"),
        (b"hunter2", "clustering.secret: the value .* at least 16 characters"),
    ],
)
def test_a_secret_from_a_file_is_checked_and_not_shown(
    load_text: Load, tmp_path: Path, content: bytes | None, text: str
) -> None:
    file = tmp_path / "secret"
    if content is not None:
        file.write_bytes(content)
    with pytest.raises(ConfigError, match=text) as caught:
        load_text(f"clustering.secret.file: {file}")
    assert str(file) in str(caught.value) and "hunter2" not in str(caught.value)


def test_secret_from_two_sources_is_rejected(load_text: Load, tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.write_text("that of the file\r\n")
    with pytest.raises(ConfigError, match=r"nats\.token and nats\.token\.file are both set"):
        load_text(f"nats: {{token: hunter2, token.file: {file}}}")
    config = load_text(f"nats.token.file: {file}", environ={"LIFTBRIDGE_NATS_TOKEN": "of the environment"})
    assert config.nats.token == "of the environment", "it comes before the file, as always"
    config = load_text("nats.token: x", environ={"LIFTBRIDGE_NATS_TOKEN_FILE": str(file)})
    assert config.nats.token == "that of the file"


def test_password_on_command_line_causes_a_warning(load_text: Load) -> None:
    url = "nats://joe:hunter2@127.0.0.1:4222"
    (warning,) = load(None, {"nats.servers": [url]}, {}).warnings
    assert "list of processes" in warning and "nats.password.file" in warning and "hunter2" not in warning
    assert load_text(f"nats.servers: {url}").warnings == ()
    assert load(None, {"nats.servers": ["nats://a"]}, {"LIFTBRIDGE_NATS_USER": "joe"}).warnings == ()


def test_ineffective_settings_cause_a_warning(load_text: Load) -> None:
    (warning,) = load_text("tls.client.auth: {enabled: false, ca: ca.pem}").warnings
    assert "tls.client.auth.ca" in warning
    (warning,) = load_text("nats: {embedded: no, embedded.config: n.conf}").warnings
    assert "nats.embedded.config" in warning
    (warning,) = load_text("listen: 0.0.0.0:5050\nhost: example.org").warnings
    assert "example.org:9292" in warning
    assert load_text("listen: 0.0.0.0:5050\nhost: example.org\nport: 80").warnings == ()
