"""Reads the file of `liftbridge apply`, and makes all checks that need no cluster.

The keys are the flags of `stream create`, `mirror create`, `queue edit` and `grant`. Those of settings come
from their declarations in `protocol`, and streams are checked by the same functions as on the server.

Invariant: a key is either understood or reported. Reading continues after a mistake, so that one run reports
them all.

Tests: tests/admin/test_admin_cluster_file.py.
"""

from __future__ import annotations

import difflib
import itertools
import math
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from liftbridge.admin.declared.yaml_nodes import (
    ListNode,
    MappingNode,
    Mistake,
    MistakesError,
    Node,
    TextNode,
    parse_yaml,
)
from liftbridge.admin.streams.setting_values import (
    MILLISECOND,
    flag_name,
    parse_number,
    parse_queue_setting,
    parse_setting,
)
from liftbridge.admin.values import subject_list
from liftbridge.core.metadata.access import MAX_GRANTS
from liftbridge.core.metadata.stream_subjects import check_subjects
from liftbridge.core.metadata.validation import (
    MAX_PARTITIONS,
    check_create_stream,
    check_stream_subject,
    is_stream_name,
    shown,
)
from liftbridge.protocol.grants import Grant, checked_grant
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.queue_settings import MAX_GROUP_BYTES, QUEUE_SETTINGS, check_delays, is_name
from liftbridge.protocol.stream_settings import INT32_MAX, REPLICATED, SETTINGS, StreamSettings

MAX_FILE_BYTES = 16 * 1024 * 1024
# Finding a similar key is slow, and only the first mistakes are printed.
MAX_SHOWN_MISTAKES = 50

_Parsers = Mapping[str, Callable[[str], Any]]


@dataclass
class DeclaredStream:
    """A stream or a mirror in the file. Keys that it omits are empty or 0.

    Attributes:
        lines: the line of each key. That of the name is under the empty key.
        settings: the arguments of `create_stream` for its settings.
        queues: the arguments of `edit_queue`, by group.
    """

    name: str
    lines: dict[str, int]
    subjects: tuple[str, ...] = ()
    partitions: int = 0
    replication_factor: int = 0
    group: str = ""
    source: str = ""
    source_stream: str = ""
    settings: dict[str, Any] = field(default_factory=dict)
    queues: dict[str, dict[str, Any]] = field(default_factory=dict)

    @property
    def title(self) -> str:
        return f"{'mirror' if self.source else 'stream'} {self.name}"

    def mistake(self, key: str, cause: str) -> Mistake:
        """Return a mistake in the line of a key, or in that of the name if the key is omitted."""
        return Mistake(self.lines.get(key, self.lines[""]), cause)


@dataclass
class ClusterFile:
    """The content of the file. `grants` is None if it has no such section."""

    streams: dict[str, DeclaredStream] = field(default_factory=dict)
    grants: list[Grant] | None = None


def read_cluster_file(text: str) -> ClusterFile:
    """Return the content of a file. Raises MistakesError."""
    reader = _FileReader()
    reader.read(parse_yaml(text))
    if reader.mistakes:
        raise MistakesError(*reader.mistakes)
    return reader.file


def _replication_factor(text: str) -> int:
    if not (factor := parse_number(text, -1, INT32_MAX)):
        raise ValueError("a stream needs a replica; remove the key to get the default")
    return factor


def _stream_name(text: str) -> str:
    if not is_stream_name(text):
        raise ValueError(f"{shown(text)} is not the name of a stream")
    return text


_COMMON_KEYS: _Parsers = {
    "replication-factor": _replication_factor,
    **{flag_name(name): partial(parse_setting, setting) for name, setting in SETTINGS.items()},
}
_STREAM_KEYS: _Parsers = {
    "partitions": partial(parse_number, minimum=1, maximum=MAX_PARTITIONS),
    "group": str,
    **_COMMON_KEYS,
}
_MIRROR_KEYS: _Parsers = {"from": str, "stream": _stream_name, **_COMMON_KEYS}
_QUEUE_KEYS: _Parsers = {
    flag_name(name): partial(parse_queue_setting, setting) for name, setting in QUEUE_SETTINGS.items()
}
_GRANT_LISTS = ("stream", "group", "subject")


class _FileReader:
    def __init__(self) -> None:
        self.file = ClusterFile()
        self.mistakes: list[Mistake] = []

    def read(self, root: Node) -> None:
        sections = self._entries(root, "the file", ("streams", "mirrors", "grants"))
        if not (sections or self.mistakes):
            self._report(1, "the file is empty; it needs one of the keys streams, mirrors and grants")
        for section, (_, content) in sections.items():
            if section == "grants":
                self.file.grants = list(dict.fromkeys(self._grants(content)))
                continue
            for name, (line, node) in self._entries(content, f"`{section}`").items():
                if name in self.file.streams:
                    self._report(line, f"{shown(name)} is both a stream and a mirror; remove one of them")
                self.file.streams[name] = self._stream(name, line, node, is_mirror=section == "mirrors")

    # -- streams -----------------------------------------------------------------------------------------

    def _stream(self, name: str, line: int, node: Node, *, is_mirror: bool) -> DeclaredStream:
        earlier = len(self.mistakes)
        what = f"{'mirror' if is_mirror else 'stream'} {shown(name)}"
        parsers = _MIRROR_KEYS if is_mirror else _STREAM_KEYS
        entries = self._entries(node, what, [*parsers, "subject", *([] if is_mirror else ["queues"])])
        values = self._values(entries, parsers)
        stream = DeclaredStream(
            name,
            {"": line} | {key: at for key, (at, _) in entries.items()},
            self._subjects(entries["subject"][1]) if "subject" in entries else (),
            values.pop("partitions", 0),
            values.pop("replication_factor", 0),
            values.pop("group", ""),
            values.pop("from", ""),
            values.pop("stream", name if is_mirror else ""),
            values,
        )
        if is_mirror and "from" not in entries:
            self._report(line, f"{what} needs the key `from`, with the name of its source cluster")
        if "queues" in entries:
            stream.queues = self._queues(entries["queues"][1])
        if len(self.mistakes) == earlier:  # otherwise a missing value could cause a false report
            self._check_stream(stream)
        return stream

    def _subjects(self, node: Node) -> tuple[str, ...]:
        subjects: list[str] = []
        for line, text in self._texts(node, "subject"):
            # As in the flag, commas separate subjects. In a list, they belong to the subject.
            for subject in subject_list(text) if isinstance(node, TextNode) else [text]:
                with self._reporting(line):
                    check_stream_subject(subject)
                    subjects.append(subject)
        return tuple(dict.fromkeys(subjects))

    def _check_stream(self, stream: DeclaredStream) -> None:
        settings = stored_settings(stream.settings)
        subjects = stream.subjects or (stream.name,)
        # Whatever the file omits may be the source's, or that of a stream that exists.
        if stream.source or not stream.subjects:
            checked = StreamSettings(**settings.given() | {"key_from_subject": None})
        else:
            checked = settings
        with self._reporting(stream.lines[""], f"{stream.title}: "):
            partitions = check_create_stream(
                name=stream.name,
                subject=subjects[0] if stream.subjects else "any",
                more_subjects=subjects[1:],
                group=stream.group,
                partitions=stream.partitions,
                settings=checked,
                namespace="",
            )
            check_subjects(subjects, partitions, settings)
        if stream.replication_factor == 1 and settings.durability == REPLICATED:
            cause = "`durability: replicated` raises one replica to three; remove one of the two keys"
            self.mistakes.append(stream.mistake("replication-factor", cause))

    def _queues(self, node: Node) -> dict[str, dict[str, Any]]:
        queues = {}
        for group, (line, content) in self._entries(node, "`queues`").items():
            if not is_name(group):
                self._report(line, f"a group has 1 to {MAX_GROUP_BYTES} bytes, and no control characters")
            entries = self._entries(content, f"queue {shown(group)}", _QUEUE_KEYS)
            settings = queues[group] = self._values(entries, _QUEUE_KEYS)
            with self._reporting(line):
                check_delays(settings.get("retry_delay"), settings.get("max_retry_delay"))
        return queues

    # -- grants ------------------------------------------------------------------------------------------

    def _grants(self, node: Node) -> Iterator[Grant]:
        count = 0
        for client, (line, content) in self._entries(node, "`grants`").items():
            if not isinstance(content, ListNode):
                self._report(line, f"the grants of {shown(client)} must be a list, as in `- role: admin`")
                continue
            for item in content.items:
                earlier = len(self.mistakes)
                entries = self._entries(item, "a grant", ("role", *_GRANT_LISTS))
                role = self._values(entries, {"role": str}).get("role", "")
                choices = [
                    [text for _, text in self._texts(entries[key][1], key)] if key in entries else [""]
                    for key in _GRANT_LISTS
                ]
                if len(self.mistakes) > earlier:
                    continue
                if not role:
                    self._report(item.line, "a grant needs the key `role`")
                    continue
                count += math.prod(map(len, choices))
                if count > MAX_GRANTS:
                    self._report(item.line, f"a cluster has at most {MAX_GRANTS:,} grants; use patterns")
                    return
                with self._reporting(item.line):
                    yield from [checked_grant(client, role, *each) for each in itertools.product(*choices)]

    # -- nodes -------------------------------------------------------------------------------------------

    def _entries(self, node: Node, what: str, known: Collection[str] = ()) -> dict[str, tuple[int, Node]]:
        """Return the line and the value of each key of a mapping. Without `known`, the keys are names."""
        found: dict[str, tuple[int, Node]] = {}
        if not isinstance(node, MappingNode):
            if not isinstance(node, TextNode) or node.text is not None:
                form = "key: value" if known else "name:"
                self._report(node.line, f"{what} must have lines of the form `{form}`, without dashes")
            return found
        for key, value in node.pairs:
            if not isinstance(key, TextNode) or not key.text:
                self._report(key.line, f"a key of {what} must be a text; put it in quotes")
            elif key.text in found:
                self._report(key.line, f"{shown(key.text)} is repeated; line {found[key.text][0]} has it too")
            elif known and key.text not in known:
                self._report(key.line, f"{what} has no key {shown(key.text)}{self._advice(key.text, known)}")
            elif not known and self._is_misplaced(key.text, value):
                self._report(key.line, f"{shown(key.text)} is in the place of a name; check its indentation")
            else:
                found[key.text] = key.line, value
        return found

    @staticmethod
    def _is_misplaced(name: str, value: Node) -> bool:
        """Return whether a name is more likely a setting that is not indented enough."""
        is_key = name in _STREAM_KEYS or name in _QUEUE_KEYS or name == "subject"
        return is_key and isinstance(value, TextNode) and value.text is not None

    def _advice(self, key: str, known: Collection[str]) -> str:
        if len(self.mistakes) >= MAX_SHOWN_MISTAKES:
            return ""
        if likely := difflib.get_close_matches(flag_name(key[:80].lower()), known, n=1):
            return f"; did you mean {likely[0]}?"
        return f"; it has {', '.join(known)}" if len(known) < 8 else "; its keys are the flags that create it"

    def _values(self, entries: Mapping[str, tuple[int, Node]], parsers: _Parsers) -> dict[str, Any]:
        """Parse the entries that have a parser, and return them by their names in the client."""
        values = {}
        for key, (line, node) in entries.items():
            if key not in parsers:
                continue
            if not isinstance(node, TextNode):
                self._report(line, f"{key}: it takes one value, not a list or further keys")
            elif not node.text:
                self._report(line, f"{key}: the value is missing; give one, or remove the key")
            else:
                with self._reporting(line, f"{key}: "):
                    values[key.replace("-", "_")] = parsers[key](node.text)
        return values

    def _texts(self, node: Node, key: str) -> list[tuple[int, str]]:
        """Return the lines and texts of one value or a list of them."""
        found = []
        for item in (node.items or [node]) if isinstance(node, ListNode) else [node]:
            if isinstance(item, TextNode) and item.text:
                found.append((item.line, item.text))
            else:
                self._report(item.line, f"{key}: it takes a text or a list of texts, none of them empty")
        return found

    def _report(self, line: int, cause: str) -> None:
        self.mistakes.append(Mistake(line, cause))

    @contextmanager
    def _reporting(self, line: int, prefix: str = "") -> Iterator[None]:
        try:
            yield
        except MetadataError as error:
            self._report(line, prefix + error.text)
        except ValueError as error:
            self._report(line, f"{prefix}{error}")


def stored_settings(arguments: Mapping[str, Any]) -> StreamSettings:
    """Convert the client's arguments for settings to the form in which the server checks them."""
    return StreamSettings(
        **{
            SETTINGS[name].field: value // MILLISECOND if SETTINGS[name].kind == "duration" else value
            for name, value in arguments.items()
        }
    )
