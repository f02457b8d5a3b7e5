"""Settings of a partition: those of the stream override those of the server."""

import dataclasses
import uuid

import pytest

from liftbridge.broker.config import load
from liftbridge.broker.config.partition_settings import partition_settings
from liftbridge.core.metadata.model import StreamSettings
from liftbridge.core.metadata.operations import CreateStreamOperation
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.metadata.state import ClusterState
from liftbridge.protocol.stream_settings import FIELDS
from liftbridge.util.quantities import INT64_MAX, parse_duration

KEY = {"LIFTBRIDGE_ENCRYPTION_KEY": "sixteen bytes ok"}


def settings_of_a_partition(config, own, subject="orders"):
    """Of a stream with these settings of its own, on a server that is configured so."""
    placed = (ReplicaPlacement(("a",), "a"),)
    creation = CreateStreamOperation("orders", subject, "", uuid.UUID(int=1), 1, own, placed)
    return partition_settings(load(None, config, KEY), ClusterState().apply(1, creation))


@pytest.fixture
def resolve():
    return lambda config, **own: settings_of_a_partition(config, StreamSettings(**own))


def test_longest_durations_of_the_api_fit_into_64_bits(resolve):
    durations = [name for name, setting in FIELDS.items() if setting.kind == "duration"]
    for name in durations:
        streams = resolve({}, **{name: INT64_MAX}).streams
        assert getattr(streams, FIELDS[name].config_field) == INT64_MAX
        assert max(getattr(streams, FIELDS[each].config_field) for each in durations) == INT64_MAX


@pytest.mark.parametrize("own, expected", [(None, 60_000_000_000), (0, 0), (7, 7_000_000)])
async def test_stream_overrides_auto_pause(resolve, own, expected):
    config = {"streams.auto.pause.time": "1m", "streams.auto.pause.disable.if.subscribers": True}
    assert resolve({}, auto_pause_time_ms=own).streams.auto_pause_time == (expected if own else 0)
    settings = resolve(config, auto_pause_time_ms=own)
    assert (settings.streams.auto_pause_time, settings.streams.auto_pause_disable_if_subscribers) == (
        expected,
        True,
    )
    assert not resolve(
        config, auto_pause_disable_if_subscribers=False
    ).streams.auto_pause_disable_if_subscribers


@pytest.mark.parametrize("policy", ["always", "interval", "never"])
async def test_stream_overrides_sync_policy(resolve, policy):
    for server in ("always", "interval", "never"):
        config = {"streams.sync.policy": server}
        assert resolve(config).sync_policy == server
        assert resolve(config, sync_policy=policy).sync_policy == policy


@pytest.mark.parametrize("compression", ["none", "lz4", "zstd"])
async def test_stream_overrides_compression(resolve, compression):
    for server in ("none", "lz4", "zstd"):
        config = {"streams.compression": server}
        assert resolve(config).log.compression == server
        assert resolve(config, compression=compression).log.compression == compression


@pytest.mark.parametrize("server", [True, False])
async def test_stream_overrides_encryption(resolve, server):
    config = {"streams.encryption": server}
    assert resolve(config).log.encryption is server
    assert resolve(config, encryption=False).log.encryption is False
    assert resolve(config, encryption=True).log.encryption is True


async def test_stream_override_leaves_other_settings(resolve):
    plain = resolve({})
    changed = resolve({}, sync_policy="never", compression="lz4", encryption=True)
    log = dataclasses.replace(plain.log, compression="lz4", encryption=True)
    own = ("encryption", "compression", "sync_policy")
    streams = dataclasses.replace(plain.streams, sync_policy="never", compression="lz4", encryption=True)
    assert changed == dataclasses.replace(plain, streams=streams, sync_policy="never", log=log, own=own)


@pytest.mark.parametrize(("subject", "expected"), [("shop.>", True), (">", False), ("*.created", False)])
async def test_streams_with_requests_to_all_programs_answer_none(subject, expected):
    settings = settings_of_a_partition({"streams.nats.acks": True}, StreamSettings(), subject)
    assert settings.streams.nats_acks is expected


async def test_empty_value_is_a_tombstone_if_enabled(resolve):
    cases = [
        ({}, None, False),
        ({}, True, True),
        ({"streams.compact.tombstones": True}, None, True),
        ({"streams.compact.tombstones": True}, False, False),
        ({"streams.compact.tombstone.retention": "1h"}, None, True),
    ]
    for config, own, expected in cases:
        assert resolve(config, compact_tombstones=own).log.tombstones is expected
    placed = (ReplicaPlacement(("a",), "a"),)
    cursors = CreateStreamOperation("__cursors", "c", "", uuid.UUID(int=1), 1, StreamSettings(), placed)
    assert partition_settings(load(None, {}, {}), ClusterState().apply(1, cursors)).log.tombstones


@pytest.mark.parametrize(
    ("config", "own", "segment", "cleaner"),
    [
        ({}, {}, "168h", "5m"),
        ({}, {"retention_max_age_ms": 60_000}, "1m", "30s"),
        ({}, {"retention_max_age_ms": 1}, "1ms", "1s"),
        ({}, {"retention_max_age_ms": 0}, "168h", "5m"),
        ({}, {"retention_max_age_ms": 60_000, "segment_max_age_ms": 5000}, "5s", "30s"),
        ({}, {"retention_max_age_ms": 60_000, "cleaner_interval_ms": 90_000}, "1m", "90s"),
        ({"streams.segment.max.age": "10s"}, {"retention_max_age_ms": 60_000}, "10s", "30s"),
        ({"streams.cleaner.interval": "2s"}, {"retention_max_age_ms": 60_000}, "1m", "2s"),
        ({"streams.retention.max.age": "1h"}, {"retention_max_age_ms": 7_200_000}, "1h", "5m"),
    ],
)
async def test_short_retention_shortens_segment_age_and_cleaner_interval(
    resolve, config, own, segment, cleaner
):
    settings = resolve(config, **own)
    assert settings.log.segment_max_age_ns == parse_duration(segment)
    assert settings.streams.cleaner_interval == parse_duration(cleaner)
