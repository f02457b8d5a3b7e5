"""The settings of a stream, each declared once as a field of `StreamSettings`.

The server configuration, the metadata, the API, the client, the command line and the console all read these
declarations. Where protoc or a type checker has to see the settings in the source text, `make proto` writes
them (`proto/setting_lists.py`). CONTRIBUTING.md explains how to add a setting.

Invariants:
- The name and the numbers of a setting never change after its release, because clients send them, and
  journals, snapshots and backups store them.
- The order of the fields decides which error a request with several invalid settings gets. It is also the
  order of the flags and output of `liftbridge stream`, which list numeric settings first, then booleans, then
  choices.
- This module imports no generated code, because the generator imports it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.util.quantities import HOUR, INT64_MAX, MINUTE, SECOND

if TYPE_CHECKING:
    from liftbridge.proto import api_pb2

INT32_MAX = 2**31 - 1

# The values of the setting `durability`.
STANDARD = "standard"
REPLICATED = "replicated"

# The age limit that the original Liftbridge and releases up to 0.9.0 give a stream that sets none.
FORMER_MAX_AGE = 168 * HOUR
# A segment took messages for seven days, and was removed seven days after its last one. A stream with an
# older message than this has therefore had a longer limit from its configuration.
FORMER_OLDEST_AGE = 2 * FORMER_MAX_AGE + HOUR


class ProtoField(NamedTuple):
    """The field numbers of a setting in the three messages that carry it.

    Attributes:
        api: The number in `CreateStreamRequest`, which backups store too.
        cluster: The number in the `StreamSettings` of `cluster.proto`.
        internal: The number in the `StreamSettings` of `internal.proto`, which the metadata stores.
        comment: The comment on the field in `api.proto`.
    """

    api: int
    cluster: int
    internal: int
    comment: str


class StreamSettingSpec(NamedTuple):
    """The declaration of one stream setting.

    Attributes:
        field: The name in the metadata and in `internal.proto`. Names of durations end in `_ms`.
        proto: The setting's fields in the `.proto` files.
        default: The value if neither the stream nor the configuration has one. A duration is in ns.
        kind: The type of the value. A size is in bytes, a switch is a boolean, and a word is one of `words`.
        label: The label in the console.
        help: The help text of the command-line flag, or empty if there is no flag.
        hint: The input hint in the console's forms.
        maximum: The largest value that the API's type can hold. The minimum is 0.
        unlimited: Whether 0 means no limit, in which case requests may also use -1.
        zero: The text that the console shows for the value 0.
        words: The allowed values of a word setting, each with a human-readable description.
        shortest: The shortest nonzero duration, in ns, that may be configured without a unit.
        level: The feature level that the setting requires.
        fixed: Whether the setting cannot be changed after the stream is created.
        deletes: Whether messages that are older than this duration are deleted.
        description: The text in the configuration reference, or empty if the section `streams` has no key for
            the setting. † marks a key that the original Liftbridge does not have.
        key: The name in that section, if it differs from `name`.
    """

    field: str
    proto: ProtoField
    default: Any
    kind: Literal["size", "number", "duration", "switch", "word"]
    label: str
    help: str = ""
    hint: str = ""
    maximum: int = INT64_MAX
    unlimited: bool = False
    zero: str = "no limit"
    words: Mapping[str, str] = {}  # the shared default is never modified
    shortest: int = 0
    level: FeatureLevel = FeatureLevel.BASE
    fixed: bool = False
    deletes: bool = False
    description: str = ""
    key: str = ""

    @property
    def name(self) -> str:
        """The setting's name in the client and in `cluster.proto`. Its flag has dashes for underscores."""
        return self.field.removesuffix("_ms")

    @property
    def request_field(self) -> str:
        """The name in `CreateStreamRequest`, such as `retentionMaxAge`."""
        first, *others = self.name.split("_")
        return first + "".join(map(str.capitalize, others))

    @property
    def config_field(self) -> str:
        """The name in `StreamsConfig`. The configuration key has dots for underscores."""
        return self.key or self.name

    def put(self, request: api_pb2.CreateStreamRequest, value: object) -> None:
        """Set this setting in a request. All kinds but words are wrapped, so that 0 and False are present."""
        if self.kind == "word":
            setattr(request, self.request_field, value)
        else:
            wrapper = getattr(request, self.request_field)
            wrapper.SetInParent()
            wrapper.value = value


def _setting(*about: Any, proto: ProtoField, default: object, **more: Any) -> Any:
    """Declare a dataclass field as a setting. `about` has the values of its spec, from `kind` on."""
    return field(default=None, metadata={"setting": StreamSettingSpec("", proto, default, *about, **more)})


@dataclass(frozen=True, slots=True)
class StreamSettings:
    """A stream's overrides of the server's settings. Only None, not 0 or False, means no override."""

    retention_max_bytes: int | None = _setting(
        "size",
        "Maximum size",
        "maximum size of a partition, such as 10GB; 0 means no limit",
        "per partition, such as 10GB; 0 for no limit",
        unlimited=True,
        proto=ProtoField(6, 1, 6, "0 = no limit"),
        default=0,
        description="Delete a partition's oldest messages beyond this size. Segments are limited to a "
        "quarter of this size, or to 1 MiB if that is larger. 0 or -1 means no limit.",
    )
    retention_max_messages: int | None = _setting(
        "number",
        "Maximum number of messages",
        "messages to keep per partition, enforced in whole segments; 0 means no limit",
        "per partition; 0 for no limit",
        unlimited=True,
        proto=ProtoField(7, 2, 7, "0 = no limit"),
        default=0,
        description="Delete a partition's oldest messages beyond this number. 0 or -1 means no limit.",
    )
    retention_max_age_ms: int | None = _setting(
        "duration",
        "Keep messages for",
        "how long to keep messages, such as 7d; 0s means no limit",
        "such as 7d or 12h; 0s for no limit",
        unlimited=True,
        zero="forever",
        deletes=True,
        shortest=MINUTE,
        proto=ProtoField(8, 3, 8, "ms, 0 = no limit"),
        default=None,
        description="Delete a segment once this much time has passed since its last write. Time when the "
        "machine was off counts for at most two minutes per reboot. 0 or -1 means no limit. If it is unset, "
        "only `__activity` has a limit, of 7 days.",
    )
    cleaner_interval_ms: int | None = _setting(
        "duration",
        "Retention check interval",
        "how often retention is checked",
        shortest=SECOND,
        proto=ProtoField(9, 4, 9, "ms"),
        default=5 * MINUTE,
        description="How often retention is checked. Size and message limits are also checked when a "
        "segment is full. A stream that overrides only the retention time is checked at least twice per "
        "retention period.",
    )
    segment_max_bytes: int | None = _setting(
        "size",
        "Maximum segment size",
        "start a new segment at this size",
        "such as 256MiB",
        proto=ProtoField(10, 5, 10, "bytes"),
        default=268_435_456,
        description="Start a new segment at this size, which is capped at 2147483647. 0 means 1 GiB.",
    )
    segment_max_age_ms: int | None = _setting(
        "duration",
        "Maximum segment age",
        "start a new segment at this age",
        "such as 1d",
        shortest=MINUTE,
        proto=ProtoField(11, 6, 11, "ms, 0 = by size only"),
        default=168 * HOUR,
        description="Start a new segment when the current one reaches this age (at least 1s). Unset or 0 "
        "means `streams.retention.max.age`, or 7 days if that is unset too. If a stream sets a shorter "
        "retention time, that time is used instead.",
    )
    compact_enabled: bool | None = _setting(
        "switch",
        "Keep only the newest message of each key",
        "keep only the newest message of each key",
        proto=ProtoField(13, 7, 13, "keep the newest message of each key"),
        default=False,
        description="Keep only the newest message of each key.",
    )
    compact_tombstones: bool | None = _setting(
        "switch",
        "An empty value deletes its key",
        "delete a key when its newest message has an empty value",
        level=FeatureLevel.TOMBSTONES,
        proto=ProtoField(1003, 8, 34, "an empty value deletes its key"),
        default=False,
        description="† Treat a message with a key and an empty value as a tombstone, which compaction "
        "removes after `streams.compact.tombstone.retention`. If the retention is set, this defaults to "
        "`true`.",
    )
    compact_max_goroutines: int | None = _setting(
        "number",
        "Concurrent compactions",
        maximum=INT32_MAX,
        proto=ProtoField(12, 9, 12, "parallelism of compaction"),
        default=10,
        description="How many partitions are compacted concurrently, at most `streams.cleaner.workers`. If "
        "a stream overrides this, the limit applies to that stream's partitions.",
    )
    auto_pause_time_ms: int | None = _setting(
        "duration",
        "Pause when idle for",
        "pause a partition after this idle time; 0s means never",
        "such as 1h; 0s for never",
        zero="never",
        shortest=SECOND,
        proto=ProtoField(14, 10, 14, "ms, 0 = never"),
        default=0,
        description="Pause a partition that has received no message for this long. 0 means never.",
    )
    auto_pause_disable_if_subscribers: bool | None = _setting(
        "switch",
        "Do not pause partitions with subscribers",
        "do not pause a partition that has subscribers",
        proto=ProtoField(15, 11, 15, "do not pause while there are subscribers"),
        default=False,
        description="Do not pause an idle partition while it has subscribers.",
    )
    min_isr: int | None = _setting(
        "number",
        "Minimum in-sync replicas",
        "replicas that must be in sync for messages to be committed",
        "required to commit messages",
        maximum=INT32_MAX,
        proto=ProtoField(16, 12, 16, "smallest ISR that commits"),
        default=1,
    )
    optimistic_concurrency_control: bool | None = _setting(
        "switch",
        "Optimistic concurrency control",
        "check the offset that a publisher expects",
        proto=ProtoField(17, 13, 17, "enforce expectedOffset"),
        default=False,
        key="concurrency_control",
        description="Check the expected offset of each message before storing it.",
    )
    dedup_window_ms: int | None = _setting(
        "duration",
        "Deduplication window",
        "how long a repeated message (header Nats-Msg-Id) is recognised, such as 2m; 0s for never",
        "for the header Nats-Msg-Id, such as 2m; 0s disables it",
        zero="never",
        shortest=SECOND,
        level=FeatureLevel.DEDUPLICATION,
        proto=ProtoField(1004, 18, 35, "ms, 0 = off: how long message ids are remembered"),
        default=2 * MINUTE,
        description="† How long new streams recognize a duplicate message. 0 disables deduplication.",
    )
    nats_acks: bool | None = _setting(
        "switch",
        "Send JetStream-style acks to NATS publishers",
        "answer plain NATS messages that have a reply subject as JetStream does",
        level=FeatureLevel.NATS_ACKS,
        proto=ProtoField(1005, 19, 36, "plain messages with a reply subject get acks like JetStream's"),
        default=False,
        description="† Send JetStream-style acks to NATS publishers that set a reply subject, unless one of "
        "the stream's subjects is `>` or begins with `*.`.",
    )
    nats_plain: bool | None = _setting(
        "switch",
        "Send plain messages to NATS subscribers",
        "send NATS subscribers the value and headers of what gRPC clients publish, instead of an envelope",
        level=FeatureLevel.NATS_SUBJECTS,
        proto=ProtoField(1006, 70, 70, "NATS subscribers get ordinary messages instead of envelopes"),
        default=False,
    )
    nats_copies: bool | None = _setting(
        "switch",
        "Copy messages of gRPC clients to NATS",
        "send NATS subscribers what gRPC clients publish to the stream; turning this off saves CPU time",
        level=FeatureLevel.NATS_COPIES,
        proto=ProtoField(1008, 72, 72, "false: NATS subscribers do not get what gRPC clients publish"),
        default=True,
    )
    nats_zero_suffix: bool | None = _setting(
        "switch",
        "Record <subject>.0 in partition 0",
        "with several partitions, record <subject>.0 in partition 0, as NATS's partition() mapping needs",
        level=FeatureLevel.NATS_SUBJECTS,
        proto=ProtoField(1007, 71, 71, "partition 0 also records <subject>.0"),
        default=False,
    )
    keyed: bool | None = _setting(
        "switch",
        "Keep each key in one partition, and index it",
        "keep each key in one partition and index it, for conditional appends and the history of a key; "
        "the server's age limit does not apply",
        level=FeatureLevel.KEYED_STREAMS,
        proto=ProtoField(1120, 120, 120, "each key stays in one partition, and is indexed"),
        default=False,
    )
    key_from_subject: int | None = _setting(
        "number",
        "Subject tokens that form the key",
        "use this many leading tokens of the subject as the key; implies --keyed",
        "such as 2 for devices.*; implies keyed",
        maximum=INT32_MAX,
        zero="none",
        level=FeatureLevel.KEYED_STREAMS,
        fixed=True,
        proto=ProtoField(1121, 121, 121, "the first N tokens of the subject are the key; implies `keyed`"),
        default=0,
    )
    encryption: bool | None = _setting(
        "switch",
        "Encrypt on disk",
        "encrypt messages on disk",
        fixed=True,
        proto=ProtoField(18, 16, 18, "encrypt values at rest"),
        default=False,
        description="Encrypt messages on disk. Needs a master key.",
    )
    compression: str | None = _setting(
        "word",
        "Compression",
        "compression of new segments",
        words={"none": "none", "lz4": "lz4", "zstd": "zstd"},
        proto=ProtoField(1001, 14, 32, "none, lz4 or zstd"),
        default="none",
        description="† Compression of messages on disk: `none`, `lz4` (fast) or `zstd` (small).",
    )
    sync_policy: str | None = _setting(
        "word",
        "Sync messages to disk",
        "when messages are synced to disk",
        words={"always": "before each ack", "interval": "periodically", "never": "never"},
        proto=ProtoField(1002, 15, 33, "always, interval or never"),
        default="always",
        description="† When messages are synced to disk: `always` (before the ack), `interval` or `never`.",
    )
    durability: str | None = _setting(
        "word",
        "Durability",
        "replicated, the default, acks a message once it is committed, which from three replicas on needs "
        "a majority; standard allows acks that one server has given alone, so acked messages can be lost",
        words={REPLICATED: "acks survive the loss of a server", STANDARD: "one server may ack alone"},
        level=FeatureLevel.DURABILITY,
        proto=ProtoField(1009, 122, 122, "standard or replicated; the latter raises the replicas to 3"),
        default=None,
        description="† The durability of new streams that name none. Unset or `replicated`, every ack waits "
        "for the commit, which from three replicas on needs a majority. `standard` lets one server ack "
        "alone. `replicated` also ignores a replication factor of 1, which some clients send by default.",
    )

    @property
    def is_replicated(self) -> bool:
        """Whether the stream has not opted out of replicated acks (`core/metadata/durability.py`)."""
        return self.durability != STANDARD

    @property
    def uses_private_subjects(self) -> bool:
        """Whether messages of gRPC clients travel to their leaders where NATS subscribers do not see them."""
        return bool(self.nats_plain) or self.nats_copies is False

    @property
    def is_keyed(self) -> bool:
        """Whether the stream is keyed, explicitly or because it takes its keys from the subject."""
        return bool(self.keyed or self.key_from_subject)

    def given(self) -> dict[str, Any]:
        """Return the settings that are not None, by field name."""
        return {name: value for name in FIELDS if (value := getattr(self, name)) is not None}


FIELDS: dict[str, StreamSettingSpec] = {
    each.name: each.metadata["setting"]._replace(field=each.name) for each in fields(StreamSettings)
}
"""The settings by their names in the metadata."""


def level_of_settings(names: Iterable[str]) -> FeatureLevel:
    """Return the feature level that knows these settings. A lower one would drop them from its snapshots."""
    return max((FIELDS[name].level for name in names if name in FIELDS), default=FeatureLevel.BASE)


SETTINGS = {setting.name: setting for setting in FIELDS.values()}
"""The settings by their names in the client."""
CONFIGURABLE = tuple(setting for setting in FIELDS.values() if setting.description)
"""The settings that have a key in the section `streams` of the server's configuration."""
FORM = (
    "retention_max_age",
    "retention_max_bytes",
    "retention_max_messages",
    "keyed",
    "key_from_subject",
    "compact_enabled",
    "compression",
    "durability",
    "sync_policy",
    "min_isr",
    "auto_pause_time",
    "segment_max_bytes",
    "segment_max_age",
    "compact_tombstones",
    "dedup_window",
    "nats_acks",
    "nats_plain",
    "nats_copies",
    "optimistic_concurrency_control",
    "encryption",
)
"""The settings that the console's forms offer, the most common first."""
