"""Plans a restore from the first blocks of a backup: which streams to create, with which settings and state.

Every check that needs no message runs here, and everything that cannot be carried over is reported here. So a
restore refuses or warns before it changes anything, and a dry run has the same checks as a real one.

A stream that is restored under another name also gets another subject. Otherwise it would receive the
messages of the original stream and, being read-only during the restore, send negative
acks to their publishers.

Tests: tests/cli/transfer/test_cli_backup.py, tests/cli/transfer/test_cli_backup_state.py.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta

from liftbridge import client as lc
from liftbridge.backup.export import is_unfinished
from liftbridge.backup.reporting import BackupError, BackupFailureKind, BackupReporter
from liftbridge.core.metadata.model import StreamSettings, settings_of_request
from liftbridge.core.metadata.stream_subjects import check_subjects
from liftbridge.core.metadata.validation import check_create_stream
from liftbridge.proto import api_pb2, backup_pb2
from liftbridge.protocol.coverage import Period
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.protocol.names import DEAD_LETTER_SUFFIX
from liftbridge.protocol.stream_settings import FIELDS
from liftbridge.protocol.subjects import put_subjects
from liftbridge.stream_state.description import (
    carried_settings,
    definition_of,
    drop_former_age_limit,
    has_server_subject,
    inherited,
    settings_in_effect,
    subjects_of,
    with_settings,
)
from liftbridge.stream_state.kinds import kind_of
from liftbridge.stream_state.state import ExportedStream, items_in
from liftbridge.util.concurrency import visit_all

NextBlock = Callable[[], Awaitable[backup_pb2.Block]]


@dataclass(frozen=True)
class RestoreOptions:
    """The options that the user has chosen for a restore.

    Attributes:
        streams: the streams to restore, with their dead letters. Empty for all.
        name, subjects: a new name and new subjects, if a single stream is restored.
        settings: override the settings in the backup.
        period: the times of the messages to restore.
        consumers: whether the state of consumers is restored.
        what: the word for the operation in messages to the user.
        replaces_empty: whether a stream of the same name is replaced if it never had a message.
    """

    streams: Sequence[str] = ()
    name: str | None = None
    subjects: Sequence[str] | None = None
    settings: StreamSettings = field(default_factory=StreamSettings)
    period: Period = field(default_factory=Period)
    consumers: bool = True
    what: str = "restore"
    replaces_empty: bool = False

    @property
    def are_defaults(self) -> bool:
        return not self.streams and replace(self, streams=()) == RestoreOptions()


@dataclass
class PlannedStream:
    """A stream that the restore will create.

    Attributes:
        source: its description and state in the backup. Items that are not restored are removed.
        parent: for a dead-letter stream, the stream whose dead letters it holds.
        definition: the request that creates it.
        existing: whether the target already has this dead-letter stream, which is then kept.
    """

    source: ExportedStream
    name: str
    subjects: Sequence[str]
    overrides: StreamSettings
    parent: PlannedStream | None = None
    definition: api_pb2.CreateStreamRequest = field(default_factory=api_pb2.CreateStreamRequest)
    existing: bool = False

    @property
    def depth(self) -> int:
        """The number of parents above this stream, since dead letters may have dead letters."""
        return 0 if self.parent is None else self.parent.depth + 1

    @property
    def stops_being_keyed(self) -> bool:
        was_keyed = settings_in_effect(self.source.description).is_keyed
        return was_keyed and not settings_of_request(self.definition).is_keyed

    @property
    def may_be_compacted(self) -> bool:
        """Whether the stream is compacted, or its backup is from a version that does not record that."""
        return (
            bool(self.overrides.compact_enabled)
            or settings_in_effect(self.source.description).compact_enabled is not False
        )

    @property
    def letters_end(self) -> int:
        """For a dead-letter stream, the offset after the last dead letter that its work queues refer to."""
        items = () if self.parent is None else self.parent.source.items
        return max((each.queue.letters_end for each in items), default=0)


class RestorePlanner:
    """The plan of one restore. Its methods raise BackupError and LiftbridgeError.

    Attributes:
        streams: keyed by their names in the backup. A dead-letter stream comes after its parent.
        max_request_bytes: the target cluster's request size limit.
    """

    def __init__(self, choices: RestoreOptions, reporter: BackupReporter) -> None:
        self.choices = choices
        self.streams: dict[str, PlannedStream] = {}
        self.max_request_bytes: int | None = None
        self._reporter = reporter

    @property
    def state_time(self) -> int | None:
        """The time up to which the restored consumer state is complete, or None if unknown."""
        times = [each.source.description.state_time for each in self.streams.values()]
        return (min(times, default=0) or None) if self.choices.consumers else None

    def subjects_in_backup(self, name: str) -> Sequence[str]:
        return subjects_of(self.streams[name].source.description)

    async def read(self, next_block: NextBlock) -> backup_pb2.Block:
        """Read the metadata blocks of the backup, choose the streams, and return the next block."""
        header_streams = list[str]()
        sources = dict[str, ExportedStream]()
        while True:
            block = await next_block()
            if block.HasField("header"):
                header_streams = list(block.header.streams)
                if block.header.access and not self.choices.streams:
                    self._reporter.note(
                        "the backup also has tokens and grants, which `restore --access` adds"
                    )
            elif block.HasField("stream"):
                sources[block.stream.name] = ExportedStream(block.stream)
            elif (state := items_in(block)) is not None:
                sources[state[0]].items += state[1]
            elif block.WhichOneof("content") is not None:
                break
        self._choose(list(dict.fromkeys([*header_streams, *sources])), sources)
        for planned in self.streams.values():
            self._define(planned)
        self._report_omissions()
        return block

    def _choose(self, names: Sequence[str], sources: dict[str, ExportedStream]) -> None:
        choices = self.choices
        if missing := [name for name in choices.streams if name not in names]:
            text = f"the backup has no stream {missing[0]!r}; it has {', '.join(names)}"
            raise BackupError(text, BackupFailureKind.NOT_FOUND)
        parents: dict[str, str | None] = {}
        for name in sorted(names, key=len):
            parent = name.removesuffix(DEAD_LETTER_SUFFIX)
            if parent in parents and _has_letters_of(sources.get(name), sources.get(parent)):
                parents[name] = parent
            elif not choices.streams or name in choices.streams:
                parents[name] = None
        if sum(parent is None for parent in parents.values()) != 1:
            if choices.name is not None:
                raise BackupError("--as renames one stream; choose it with --stream", BackupFailureKind.USAGE)
            if choices.subjects:
                text = "--subject would make all streams record the same messages; choose one with --stream"
                raise BackupError(text, BackupFailureKind.USAGE)
        for name in sorted(sources.keys() & parents.keys(), key=lambda each: each.split(".")):
            source = sources[name]
            of = self.streams.get(parents[name] or "")
            if of is None:
                new = choices.name or name
                subjects = choices.subjects or ([new] if choices.name else subjects_of(source.description))
                self.streams[name] = PlannedStream(source, new, subjects, choices.settings)
            else:
                new = of.name + DEAD_LETTER_SUFFIX
                subjects = subjects_of(source.description)
                if new != name and not has_server_subject(name, subjects[0]):
                    subjects = [new]
                self.streams[name] = PlannedStream(source, new, subjects, inherited(choices.settings), of)

    def _define(self, planned: PlannedStream) -> None:
        """Build and validate the stream's creation request, without knowing the target cluster's defaults."""
        source = planned.source
        if not self.choices.consumers:
            source.items = [
                each for each in source.items if (kind := kind_of(each)) and not kind.of_consumers
            ]
        drop_former_age_limit(source.description)
        settings = carried_settings(source.description, planned.overrides, None)
        definition = planned.definition = with_settings(definition_of(source.description), settings)
        definition.name = planned.name
        put_subjects(definition, planned.subjects)
        try:
            partitions = check_create_stream(
                name=planned.name,
                subject=planned.subjects[0],
                more_subjects=planned.subjects[1:],
                group=definition.group,
                partitions=definition.partitions,
                settings=settings,
                namespace="",
            )
            check_subjects(planned.subjects, partitions, settings)
        except MetadataError as error:
            raise self._refusal(planned, error.text) from error

    def _refusal(self, planned: PlannedStream, reason: str) -> BackupError:
        changed = tuple(planned.subjects) != subjects_of(planned.source.description)
        if changed and any(subject in reason for subject in planned.subjects):
            reason += "; choose another name, or another subject with --subject"
        return BackupError(reason)

    def _report_omissions(self) -> None:
        """Report what the restore omits because an older or newer version made the backup."""
        sources = [each.source for each in self.streams.values()]
        if self.choices.what == "restore" and not all(each.description.has_all_state for each in sources):
            lacking = "the state of work queues, so their workers will get finished jobs again"
            if not all(each.description.in_effect for each in sources):
                lacking += (
                    ", and the settings that the streams took from their server; give --encryption or "
                    "--retention-max-age if the defaults of this cluster differ"
                )
            self._reporter.note(f"an older version has made this backup. It lacks {lacking}")
        if any(kind_of(item) is None for each in sources for item in each.items):
            self._reporter.note("the backup has state that only a newer version of liftbridge restores")

    # -- checks against the target cluster ---------------------------------------------------------------

    async def check_names(self, client: lc.Client) -> None:
        """Check that none of the streams to restore exists in the target cluster."""
        existing = (await client.metadata()).streams
        for planned in self.streams.values():
            found = existing.get(planned.name)
            if found is None or is_unfinished(found) or (self.choices.replaces_empty and not planned.parent):
                continue
            # Deleting a stream keeps its dead-letter stream. If the subjects match, the existing dead-letter
            # stream belongs to the stream that is being restored, and can be kept.
            same = found.subject.partition(".")[2] == planned.subjects[0].partition(".")[2]
            if planned.parent is None or not same or not await self._has_letters(client, planned):
                text = f"there is a stream {planned.name!r}; delete it first, or "
                advice = "restore under another name with --as"
                if self.choices.what == "copy":
                    advice = "choose another name for the copy"
                elif any(other.name not in existing and not other.parent for other in self.streams.values()):
                    text = f"there is a stream {planned.name!r}; "
                    advice = "select the streams that are missing with --stream"
                raise BackupError(text + advice, BackupFailureKind.EXISTS)
            planned.existing = True
            self._reporter.note(f"stream {planned.name} still has the dead letters, and stays as it is")

    async def _has_letters(self, client: lc.Client, planned: PlannedStream) -> bool:
        if planned.name != planned.source.description.name:
            return False
        partition = (await client.stream(planned.name)).partitions[0]
        try:
            found = (await client.cluster.contents([planned.name])).get((planned.name, 0))
        except lc.PermissionDeniedError:
            return partition.high_watermark + 1 >= planned.letters_end
        return found is not None and found.next_offset >= planned.letters_end

    async def check_target(self, client: lc.Client) -> None:
        """Ask the target cluster to validate each stream and to complete its settings."""

        async def check(planned: PlannedStream) -> None:
            try:
                await self._ask_target(client, planned)
            except lc.InvalidArgumentError as error:
                raise self._refusal(planned, error.message) from error
            self._report_changes(planned)

        await visit_all(check, self.streams.values())

    async def _ask_target(self, client: lc.Client, planned: PlannedStream) -> None:
        """Validate one stream with the target, and adopt the definition that the target returns."""
        description = backup_pb2.Stream()
        description.CopyFrom(planned.source.description)
        definition = definition_of(description)
        put_subjects(definition, planned.subjects)
        description.definition = definition.SerializeToString()
        answer = await client.cluster.plan_restore(
            planned.name,
            description.SerializeToString(),
            settings=_client_arguments(planned.overrides),
            has_cursors=planned.source.has("cursor"),
            has_queues=planned.source.has("queue"),
        )
        planned.definition = api_pb2.CreateStreamRequest.FromString(answer.definition)
        self.max_request_bytes = answer.max_request_bytes
        if answer.replication_factor < definition.replicationFactor:
            planned.definition.replicationFactor = answer.replication_factor
            self._reporter.note(
                fewer_replicas_text(planned.name, answer.replication_factor, definition.replicationFactor)
            )

    def _report_changes(self, planned: PlannedStream) -> None:
        description = planned.source.description
        before = subjects_of(description)
        if planned.parent is None and tuple(planned.subjects) != before and not self.choices.subjects:
            self._reporter.note(
                f"stream {planned.name} records subject {planned.subjects[0]}; with --subject "
                f"{','.join(before)} it records what {description.name} did"
            )
        if settings_in_effect(description).encryption and planned.overrides.encryption is False:
            self._reporter.note(
                f"stream {planned.name} is stored as plain text, although its source was encrypted"
            )


def _has_letters_of(dead: ExportedStream | None, parent: ExportedStream | None) -> bool:
    """Return whether `dead` really is the dead-letter stream of `parent`, not a user's own stream."""
    if dead is None or parent is None or dead is parent:
        return False
    description = dead.description
    return parent.has("queue") or has_server_subject(description.name, subjects_of(description)[0])


def _client_arguments(settings: StreamSettings) -> dict[str, object]:
    """Convert settings to the keyword arguments of the client's API, in which durations are timedeltas."""
    return {
        FIELDS[name].name: timedelta(milliseconds=value) if FIELDS[name].kind == "duration" else value
        for name, value in settings.given().items()
    }


def fewer_replicas_text(stream: str, replicas: int, expected: int) -> str:
    return (
        f"stream {stream} has {replicas} replicas, not {expected}, because too few servers are up; "
        f"once there are enough, run `liftbridge cluster replicas {stream} {expected}`"
    )
