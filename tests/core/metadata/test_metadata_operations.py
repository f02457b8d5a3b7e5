"""Encoding of metadata operations."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from metadata_cases import (
    additions,
    balances,
    create,
    creates,
    deletes,
    of_brokers,
    of_groups,
    of_partitions,
    of_replicas,
)

from liftbridge.core.metadata.model import StreamSettings, settings_of_request
from liftbridge.core.metadata.operations import OperationError, decode
from liftbridge.proto import api_pb2, internal_pb2


@given(creates | additions | deletes | of_partitions | of_brokers | of_replicas | of_groups | balances)
def test_operations_are_decoded_unchanged(operation):
    assert decode(operation.encode()) == operation
    assert decode(operation.encode()).encode() == operation.encode()


def test_setting_of_zero_differs_from_a_missing_one():
    zeros = StreamSettings(retention_max_bytes=0, min_isr=0, compact_enabled=False)
    decoded = decode(create(settings=zeros).encode())
    assert decoded.settings == zeros
    assert decoded.settings.encryption is None
    assert decoded.settings.compact_enabled is False


@given(st.binary(max_size=200))
def test_garbage_raises_operation_error(data):
    with pytest.raises(OperationError):
        decode(data)


@given(
    creates | additions | deletes | of_partitions | of_brokers | of_replicas | of_groups | balances, st.data()
)
def test_changed_byte_decodes_or_raises_operation_error(operation, data):
    stored = bytearray(operation.encode())
    position = data.draw(st.integers(0, len(stored) - 1))
    stored[position] = data.draw(st.integers(0, 255))
    try:
        decode(bytes(stored))
    except OperationError as error:
        assert str(error)


def test_unknown_operation_kind_is_named():
    with pytest.raises(OperationError, match="kind 127 is not known"):
        decode(internal_pb2.Operation(version=1, kind=127, body=b"").SerializeToString())


def test_newer_operation_layout_is_named():
    with pytest.raises(OperationError, match="CREATE_STREAM has layout version 2"):
        decode(internal_pb2.Operation(version=2, kind=internal_pb2.CREATE_STREAM).SerializeToString())


def test_settings_of_a_request_count_when_present():
    request = api_pb2.CreateStreamRequest(name="orders")
    assert settings_of_request(request) == StreamSettings()

    # On the wire a wrapper with 0 or false is an empty submessage.
    request.ParseFromString(request.SerializeToString() + bytes([6 << 3 | 2, 0, 13 << 3 | 2, 0]))
    request.segmentMaxAge.value = 1500
    request.compression, request.syncPolicy = "", "never"
    assert settings_of_request(request) == StreamSettings(
        retention_max_bytes=0, compact_enabled=False, segment_max_age_ms=1500, sync_policy="never"
    )


def test_additional_settings_use_numbers_outside_the_api():
    numbers = {field.name: field.number for field in api_pb2.CreateStreamRequest.DESCRIPTOR.fields}
    released = {"compression": 1001, "syncPolicy": 1002, "compactTombstones": 1003}
    assert numbers.items() >= released.items()
    assert all(number > 1000 for number in numbers.values() if number > 18)
