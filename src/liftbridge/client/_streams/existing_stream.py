"""Comparison of an existing stream with the one that `create_stream(..., exist_ok=True)` requested.

A missing subject is an error, because the stream would lack messages that the program expects. So is
a stream that should be keyed and is not. Other differences are only a warning, because programs must still
start after an operator has added subjects or partitions or edited settings. Settings that this client is not
permitted to read are not compared.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from datetime import timedelta
from typing import Any

from liftbridge.client._cluster.cluster import Cluster
from liftbridge.client.errors import Reason, RpcError, StreamExistsError
from liftbridge.client.values import StreamInfo

logger = logging.getLogger("liftbridge.client")


async def check_existing_stream(
    info: StreamInfo,
    cluster: Cluster,
    *,
    subjects: Sequence[str],
    partitions: int,
    replication_factor: int,
    settings: Mapping[str, Any],
    timeout: float,
) -> None:
    """Warn if a stream differs from the requested one. Settings that are None are ignored.

    Raises:
        StreamExistsError: The stream lacks one of the subjects, or is not keyed although it should be.
    """
    recorded = " and ".join(map(repr, info.subjects))
    if missing := [subject for subject in subjects if subject not in info.subjects]:
        text = f"stream {info.name!r} exists and records the subject {recorded}, not {missing[0]!r}"
        raise StreamExistsError.of(Reason.ALREADY_EXISTS, text)
    if (settings.get("keyed") or settings.get("key_from_subject")) and not info.keyed:
        raise StreamExistsError.of(Reason.ALREADY_EXISTS, f"stream {info.name!r} exists and is not keyed")
    differences = list(_differences(info, partitions, replication_factor))
    if len(info.subjects) > len(subjects):
        differences.append(f"it records {recorded}")
    asked = {name: value for name, value in settings.items() if value is not None}
    if asked:
        differences += await _other_settings(info.name, cluster, asked, timeout)
    if differences:
        logger.warning(
            "stream %r exists and stays as it is, although other settings were asked for: %s. "
            "`liftbridge stream edit` and `liftbridge cluster` change it",
            info.name,
            ", ".join(differences),
        )


def _differences(info: StreamInfo, partitions: int, replication_factor: int) -> Iterator[str]:
    if len(info.partitions) != partitions:
        yield f"it has partitions: {len(info.partitions)}, not {partitions}"
    replicas = min((len(partition.replicas) for partition in info.partitions.values()), default=0)
    if replicas < replication_factor:  # extra replicas are fine, since an operator may have added them
        yield f"replicas: {replicas}, not {replication_factor}"


async def _other_settings(name: str, cluster: Cluster, asked: Mapping[str, Any], timeout: float) -> list[str]:
    try:
        described = (await cluster.streams([name], timeout=timeout)).get(name)
    except RpcError:  # the original Liftbridge server, or no permission
        return []
    if described is None or described.settings is None:
        return []
    actual = {setting: getattr(described.settings, setting) for setting in asked}
    return [
        f"{setting}: {actual[setting]}, not {value}"
        for setting, value in asked.items()
        if actual[setting] is not None and not _same(actual[setting], value)
    ]


def _same(actual: Any, asked: Any) -> bool:
    if isinstance(actual, timedelta):
        if not isinstance(asked, timedelta):
            asked = timedelta(milliseconds=max(int(asked), 0))
        return bool(abs(actual - asked) < timedelta(milliseconds=1))  # servers keep milliseconds
    return bool(actual == asked)
