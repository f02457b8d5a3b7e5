"""Finds how the streams of a cluster differ from a file, without any I/O.

A stream, a mirror or a queue that the file names gets exactly the file's settings, so an omitted setting
returns to its default. What has no default to return to stays as it is when it is omitted: subjects,
partitions, replicas and the permanent settings.

Invariants:
- The result depends only on the file and the cluster, so the next run completes an interrupted one.
- Once the changes are made, there are none.
- A difference that only a new stream could remove is a mistake.

Tests: tests/cli/declared/test_cli_apply.py.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from liftbridge import client as lc
from liftbridge.admin.declared.cluster_file import ClusterFile, DeclaredStream, stored_settings
from liftbridge.admin.declared.yaml_nodes import Mistake, MistakesError
from liftbridge.admin.streams.setting_values import flag_name, queue_setting_text, setting_text
from liftbridge.core.metadata.durability import REPLICAS
from liftbridge.core.metadata.model import DurabilitySettings
from liftbridge.core.metadata.stream_subjects import check_subjects
from liftbridge.core.metadata.validation import check_create_stream, dead_letter_namespace
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX
from liftbridge.protocol.queue_settings import QUEUE_SETTINGS
from liftbridge.protocol.stream_settings import SETTINGS, STANDARD
from liftbridge.util.formatting import counted

_NEW_STREAM = "correct the file, or declare a new stream and move the messages there"


class Difference(NamedTuple):
    """The text of a key's value in the cluster, which is None for a new stream, and in the file."""

    key: str
    before: str | None
    after: str


class QueueEdit(NamedTuple):
    """The arguments of `edit_queue`."""

    group: str
    settings: Mapping[str, Any]
    reset: list[str]


@dataclass
class StreamChange:
    """What has to be done for one stream of the file. `present` is None if it does not exist.

    `cautions` are sentences about changes that delete no message, but are easy to overlook. The attributes
    after it are empty or 0 where nothing changes.
    """

    declared: DeclaredStream
    present: lc.StreamDefinition | None
    differences: list[Difference] = field(default_factory=list)
    cautions: list[str] = field(default_factory=list)
    settings: dict[str, Any] = field(default_factory=dict)
    reset: list[str] = field(default_factory=list)
    add_subjects: list[str] = field(default_factory=list)
    remove_subjects: list[str] = field(default_factory=list)
    partitions: int = 0
    replicas: int = 0
    queues: list[QueueEdit] = field(default_factory=list)


@dataclass
class StreamComparison:
    """The changes, and the names of what the cluster has and the file does not mention.

    `postponed` has the declared dead-letter streams that the servers have not created yet.
    """

    changes: list[StreamChange] = field(default_factory=list)
    unmentioned: list[str] = field(default_factory=list)
    postponed: list[str] = field(default_factory=list)


def is_made_by_servers(stream: lc.StreamDefinition) -> bool:
    """Return whether the servers have created a stream for dead letters, and maintain its settings."""
    return dead_letter_namespace(stream.name, stream.subjects[0]) is not None


def compare_streams(file: ClusterFile, cluster: lc.Definitions) -> StreamComparison:
    """Compare the streams, mirrors and queues. Raises MistakesError."""
    result = StreamComparison()
    mistakes: list[Mistake] = []
    for name, declared in file.streams.items():
        if _awaits_dead_letters(declared, file, cluster):
            result.postponed.append(name)
            continue
        comparer = _StreamComparer(declared, cluster.streams.get(name), cluster.servers)
        comparer.compare()
        mistakes += comparer.mistakes
        result.unmentioned += comparer.unmentioned
        if comparer.change.present is None or comparer.change.differences:
            result.changes.append(comparer.change)
    if mistakes:
        raise MistakesError(*mistakes)
    result.unmentioned += [
        f"{'mirror' if present.source else 'stream'} {name}"
        for name, present in sorted(cluster.streams.items())
        if name not in file.streams and not is_made_by_servers(present)
    ]
    return result


def _awaits_dead_letters(declared: DeclaredStream, file: ClusterFile, cluster: lc.Definitions) -> bool:
    """Return whether to leave the creation of a stream to the servers, which give it a private subject and
    the encryption of its source. A stream that names a subject is the operator's own."""
    source = declared.name.removesuffix(DEAD_LETTER_SUFFIX)
    if source == declared.name or declared.name in cluster.streams or declared.subjects or declared.source:
        return False
    return source in file.streams or source in cluster.streams


class _StreamComparer:
    def __init__(self, declared: DeclaredStream, present: lc.StreamDefinition | None, servers: int) -> None:
        self.change = StreamChange(declared, present)
        self.mistakes: list[Mistake] = []
        self.unmentioned: list[str] = []
        self._declared = declared
        self._servers = servers

    def compare(self) -> None:
        present = self.change.present
        if present is None:
            self._describe_new()
        elif self._has_same_source(present):
            self._compare_subjects(present)
            self._compare_layout(present)
            self._compare_settings(present)
        else:
            return
        self._compare_queues({} if present is None or present.source else present.queues)
        if not self.mistakes and (present is None or self.change.differences):
            self._check_replicas(present)
            self._check_result(present)

    def _differs(self, key: str, before: object, after: object) -> None:
        is_new = self.change.present is None
        self.change.differences.append(Difference(key, None if is_new else str(before), str(after)))

    def _refuse(self, key: str, cause: str) -> None:
        self.mistakes.append(self._declared.mistake(key, f"{self._declared.title} {cause}"))

    def _keeps(self, key: str, value: object) -> None:
        self.unmentioned.append(f"`{key}: {value}` of {self._declared.title}")

    def _describe_new(self) -> None:
        declared = self._declared
        layout = {
            "from": declared.source,
            "stream": declared.source_stream,
            "subject": ", ".join(declared.subjects),
            "partitions": declared.partitions,
            "replication-factor": declared.replication_factor,
            "group": declared.group,
        }
        for key, value in layout.items():
            if value:
                self._differs(key, None, value)
        for name, value in declared.settings.items():
            self._differs(flag_name(name), None, setting_text(SETTINGS[name], value))

    def _has_same_source(self, present: lc.StreamDefinition) -> bool:
        declared = self._declared
        if declared.source and not present.source:
            self._refuse("", "is an ordinary stream; if it was promoted, move it to `streams` without `from`")
        elif present.source and not declared.source:
            self._refuse("", "is a mirror; move it to `mirrors`, or run `liftbridge mirror promote` first")
        elif (declared.source.lower(), declared.source_stream) != (present.source, present.source_stream):
            self._refuse(
                "from",
                f"copies stream {present.source_stream!r} of {present.source!r}, which cannot be changed; "
                "write these names, or declare a new mirror",
            )
        return not self.mistakes

    def _compare_subjects(self, present: lc.StreamDefinition) -> None:
        subjects = self._declared.subjects
        if not subjects:
            if present.subjects != (present.name,) and not (
                present.follows_subjects or is_made_by_servers(present)
            ):
                self._keeps("subject", ", ".join(present.subjects))
        elif present.subjects[0] not in subjects:
            self._refuse(
                "subject", f"cannot lose its first subject {present.subjects[0]!r}; keep it in the list"
            )
        elif set(subjects) != set(present.subjects):
            self.change.add_subjects = [each for each in subjects if each not in present.subjects]
            self.change.remove_subjects = [each for each in present.subjects if each not in subjects]
            self._differs("subject", ", ".join(present.subjects), ", ".join(subjects))
            if gone := ", ".join(self.change.remove_subjects):
                self.change.cautions.append(f"New messages on {gone} are no longer recorded.")

    def _compare_layout(self, present: lc.StreamDefinition) -> None:
        declared = self._declared
        if declared.group and declared.group != present.group:
            has = f"the group {present.group!r}" if present.group else "no group"
            self._refuse("group", f"has {has}, which cannot be changed; {_NEW_STREAM}")
        elif present.group and not (declared.group or present.source):
            self._keeps("group", present.group)
        has = f"has {counted(present.partitions, 'partition')}"
        if not declared.partitions:
            if present.partitions > 1 and not present.source:
                self._keeps("partitions", present.partitions)
        elif declared.partitions < present.partitions:
            self._refuse("partitions", f"{has}, and removing one would delete its messages; {_NEW_STREAM}")
        elif declared.partitions > present.partitions:
            if present.in_effect.keyed or declared.settings.get("keyed"):
                self._refuse("partitions", f"{has}, and a keyed stream cannot get more; {_NEW_STREAM}")
            self.change.partitions = declared.partitions
            self._differs("partitions", present.partitions, declared.partitions)
        replicas = self._servers if declared.replication_factor == -1 else declared.replication_factor
        if replicas and replicas != present.replication_factor:
            self.change.replicas = replicas
            self._differs("replication-factor", present.replication_factor, replicas)
            if replicas < present.replication_factor:
                self.change.cautions.append(f"Each message keeps only {counted(replicas, 'replica')}.")
        elif not replicas and present.replication_factor != REPLICAS and not present.source:
            self._keeps("replication-factor", present.replication_factor)

    def _compare_settings(self, present: lc.StreamDefinition) -> None:
        for name, setting in SETTINGS.items():
            wanted = self._declared.settings.get(name)
            stored = getattr(present.stored, name)
            if wanted == stored or (wanted is None and name not in present.stored.own):
                continue
            key = flag_name(name)
            in_effect = getattr(present.in_effect, name)
            default = "as in the source" if present.source else "default"
            before = setting_text(setting, in_effect if stored is None else stored)
            is_permanent = setting.fixed or (name == "keyed" and in_effect)
            # The servers maintain the limits and the durability of dead letters, and would undo a reset.
            if wanted is None and (is_permanent or present.name.endswith(DEAD_LETTER_SUFFIX)):
                if is_permanent:
                    self._keeps(key, before)
            elif wanted is None:
                self.change.reset.append(name)
                self._differs(key, before, f"({default})")
            elif is_permanent:
                if wanted != in_effect:
                    self._refuse(key, f"has `{key}: {before}`, which cannot be changed; {_NEW_STREAM}")
            # A value that equals the default is still stored if that default can change.
            elif stored is not None or wanted != in_effect or setting.description or present.source:
                self.change.settings[name] = wanted
                origin = f" ({default})" if stored is None else ""
                self._differs(key, before + origin, setting_text(setting, wanted))

    def _compare_queues(self, present: Mapping[str, Mapping[str, Any]]) -> None:
        def text(name: str, settings: Mapping[str, Any]) -> str:
            value = settings.get(name)
            return (
                "(left to the workers)" if value is None else queue_setting_text(QUEUE_SETTINGS[name], value)
            )

        for group, wanted in self._declared.queues.items():
            stored = present.get(group, {})
            names = [name for name in QUEUE_SETTINGS if wanted.get(name) != stored.get(name)]
            for name in names:
                self._differs(f"queue {group}: {flag_name(name)}", text(name, stored), text(name, wanted))
            if names:
                self.change.queues.append(QueueEdit(group, wanted, [n for n in names if n not in wanted]))
        self.unmentioned += [
            f"queue {group} of {self._declared.title}"
            for group in present
            if group not in self._declared.queues
        ]

    def _check_replicas(self, present: lc.StreamDefinition | None) -> None:
        declared = self._declared
        named = self.change.replicas if present else declared.replication_factor
        if named > self._servers:
            servers = counted(self._servers, "server")
            self._refuse("replication-factor", f"cannot have {named} replicas in a cluster of {servers}")
            return
        factor = self._servers if named == -1 else named
        replicas = min(self._servers, factor or (present.replication_factor if present else REPLICAS))
        min_isr = declared.settings.get("min_isr")
        needs_majority = declared.settings.get("durability") != STANDARD
        least = DurabilitySettings(majority=needs_majority).min_isr_of(replicas)
        if min_isr and min_isr > replicas:
            has = counted(replicas, "replica")
            self._refuse("min-isr", f"has {has}, so `min-isr: {min_isr}` could commit nothing; lower it")
        elif min_isr and min_isr < least and (present is None or "min_isr" in self.change.settings):
            cause = f"needs {least} of its {replicas} replicas; raise this, or add `durability: standard`"
            self._refuse("min-isr", cause)

    def _check_result(self, present: lc.StreamDefinition | None) -> None:
        """Check the stream as the server would, now that the values of the omitted keys are known."""
        declared = self._declared
        if declared.source or (present is not None and is_made_by_servers(present)):
            return
        subjects = declared.subjects or (present.subjects if present else (declared.name,))
        kept = {"key_from_subject": present.stored.key_from_subject} if present else {}
        settings = stored_settings(kept | declared.settings)
        try:
            partitions = check_create_stream(
                name=declared.name,
                subject=subjects[0],
                more_subjects=subjects[1:],
                group=present.group if present else declared.group,
                partitions=declared.partitions or (present.partitions if present else 1),
                settings=settings,
                namespace="",
            )
            check_subjects(subjects, partitions, settings)
        except MetadataError as error:
            self.mistakes.append(declared.mistake("", f"{declared.title}: {error.text}"))
