"""Stream settings: their table agrees with the API and the client, and the API reports them."""

import inspect
import typing
from dataclasses import replace
from datetime import timedelta

import pytest
from metadata_cases import create

from liftbridge import client
from liftbridge.broker.config import load
from liftbridge.broker.config.partition_settings import partition_settings, stored_defaults
from liftbridge.broker.stream_info.settings import requested_resets, requested_settings, settings_in_effect
from liftbridge.core.metadata.state import ClusterState
from liftbridge.proto import api_pb2, cluster_pb2, internal_pb2
from liftbridge.protocol.stream_settings import CONFIGURABLE, FIELDS, SETTINGS

TYPES = {"size": int, "number": int, "duration": timedelta, "switch": bool, "word": str}


def test_every_setting_is_in_all_messages():
    assert set(cluster_pb2.StreamSettings.DESCRIPTOR.fields_by_name) == {*SETTINGS, "own"}
    assert set(internal_pb2.StreamSettings.DESCRIPTOR.fields_by_name) == set(FIELDS)
    fields = {setting.request_field for setting in SETTINGS.values()}
    assert fields <= set(api_pb2.CreateStreamRequest.DESCRIPTOR.fields_by_name)


@pytest.mark.parametrize(
    "signature",
    [client.Client.create_stream, client.Cluster.edit_stream, client.StreamSettings],
    ids=lambda each: each.__name__,
)
def test_client_has_every_setting_with_its_type(signature):
    types = typing.get_type_hints(signature)
    parameters = inspect.signature(signature).parameters
    for name, setting in SETTINGS.items():
        if setting.fixed and signature is client.Cluster.edit_stream:
            assert name not in parameters
        else:
            assert types[name] == TYPES[setting.kind] | None
            assert parameters[name].default is None


def test_requested_settings_are_reported_unchanged():
    """All values differ from the defaults."""
    values = {
        name: list(setting.words)[-1] if setting.words else setting.kind == "switch" or 1000 * place
        for place, (name, setting) in enumerate(SETTINGS.items(), 1)
        if name != "min_isr"
    } | {"nats_zero_suffix": False, "nats_copies": False}
    own = requested_settings(cluster_pb2.StreamSettings(**values))
    stream = ClusterState().apply(1, create(settings=own))
    found = settings_in_effect(stream, partition_settings(load(None, {}, {}), stream))
    assert {name: getattr(found, name) for name in values} == values
    assert set(found.own) == set(values)


@pytest.mark.parametrize("setting", CONFIGURABLE, ids=lambda each: each.name)
def test_stream_without_an_override_reports_the_configured_value(setting):
    written, expected = {"duration": ("77s", 77_000), "switch": ("true", True)}.get(setting.kind, ("77", 77))
    if setting.words:
        written = expected = list(setting.words)[-1]
    flags = {f"streams.{setting.config_field.replace('_', '.')}": written}
    config = load(None, flags, {"LIFTBRIDGE_ENCRYPTION_KEY": "sixteen bytes ok"})
    stored = replace(stored_defaults(config.streams), retention_max_age_ms=None)
    stream = ClusterState().apply(1, create(settings=stored))
    found = settings_in_effect(stream, partition_settings(config, stream))
    assert (getattr(found, setting.name), found.own) == (expected, [])


def test_minus_one_is_no_limit():
    assert requested_settings(cluster_pb2.StreamSettings(retention_max_age=-1)).retention_max_age_ms == 0


def test_setting_names_for_a_reset_are_deduplicated():
    assert requested_resets(["min_isr", "retention_max_age", "min_isr"]) == (
        "min_isr",
        "retention_max_age_ms",
    )
