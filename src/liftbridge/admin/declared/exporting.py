"""Writes the file for `liftbridge apply` that describes a cluster.

Invariants:
- Applying the file to the same cluster changes nothing.
- It has only what somebody has chosen. Defaults, tokens and the logins of mirrors are never in it.
- It is sorted, so that two exports differ only where their clusters do.

Tests: tests/cli/declared/test_cli_apply.py.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any

import yaml

from liftbridge import client as lc
from liftbridge.admin.declared.comparison import is_made_by_servers
from liftbridge.admin.streams.setting_values import flag_name, queue_setting_text, setting_text
from liftbridge.core.metadata.durability import REPLICAS
from liftbridge.protocol.grants import Grant
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX
from liftbridge.protocol.queue_settings import QUEUE_SETTINGS
from liftbridge.protocol.stream_settings import SETTINGS


def cluster_file_content(cluster: lc.Definitions, grants: Iterable[Grant]) -> dict[str, Any]:
    """Return the content of the file that declares these streams and grants."""
    sections: dict[str, dict[str, Any]] = {"streams": {}, "mirrors": {}, "grants": {}}
    for name, stream in sorted(cluster.streams.items()):
        if not is_made_by_servers(stream):
            sections["mirrors" if stream.source else "streams"][name] = _stream(stream)
    for grant in sorted(grants):
        keys = {key: value for key, value in grant._asdict().items() if value and key != "client"}
        sections["grants"].setdefault(grant.client, []).append(keys)
    return {key: section for key, section in sections.items() if section or key == "streams"}


def yaml_text(content: dict[str, Any]) -> str:
    return yaml.safe_dump(content, sort_keys=False, allow_unicode=True, width=sys.maxsize)


def _stream(stream: lc.StreamDefinition) -> dict[str, Any]:
    keys: dict[str, Any] = {}
    is_renamed = stream.source_stream != stream.name  # which holds for an ordinary stream too
    if stream.source:
        keys["from"] = stream.source
        if is_renamed:
            keys["stream"] = stream.source_stream
    # Without a subject, `apply` would leave the creation of a dead-letter stream to the servers.
    is_default = stream.subjects == (stream.name,) and not stream.name.endswith(DEAD_LETTER_SUFFIX)
    if not (stream.follows_subjects or (is_renamed and is_default)):
        is_plain = len(stream.subjects) == 1 and "," not in stream.subjects[0]
        keys["subject"] = stream.subjects[0] if is_plain else list(stream.subjects)
    if stream.partitions > 1 and not stream.source:
        keys["partitions"] = stream.partitions
    if stream.replication_factor != REPLICAS:
        keys["replication-factor"] = stream.replication_factor
    if stream.group and not stream.source:
        keys["group"] = stream.group
    for name, value in stream.stored.overrides().items():
        keys[flag_name(name)] = _scalar(value, setting_text(SETTINGS[name], value))
    if stream.queues and not stream.source:
        keys["queues"] = {
            group: {
                flag_name(name): _scalar(value, queue_setting_text(QUEUE_SETTINGS[name], value))
                for name, value in settings.items()
            }
            for group, settings in stream.queues.items()
        }
    return keys


def _scalar(value: object, text: str) -> object:
    """Return numbers and switches as themselves, because YAML would put their texts in quotes."""
    return value if str(value).lower() == text else text
