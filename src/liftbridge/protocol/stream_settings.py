"""The settings of a stream, each declared once as a field of `StreamSettings`.

The server configuration, the metadata, the API, the client, the command line and the console all read these
declarations. CONTRIBUTING.md explains how to add a setting.

Invariant: the order of the fields decides which error a request with several invalid settings gets. It is
also the order of the flags and output of `liftbridge stream`, which list numeric settings first, then
booleans, then choices.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields
from typing import Any, Literal, NamedTuple

from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.util.quantities import HOUR, INT64_MAX, MINUTE, SECOND

INT32_MAX = 2**31 - 1

# The values of the setting `durability`.
STANDARD = "standard"
REPLICATED = "replicated"

# The age limit that the original Liftbridge and releases up to 0.9.0 give a stream that sets none.
FORMER_MAX_AGE = 168 * HOUR
# A segment took messages for seven days, and was removed seven days after its last one. A stream with an
# older message than this has therefore had a longer limit from its configuration.
FORMER_OLDEST_AGE = 2 * FORMER_MAX_AGE + HOUR


class StreamSettingSpec(NamedTuple):
    """The declaration of one stream setting.

    Attributes:
        field: The name in the metadata and in `internal.proto`. Names of durations end in `_ms`.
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
    """

    field: str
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

    @property
    def name(self) -> str:
        """The setting's name in the client and in `cluster.proto`. Its flag has dashes for underscores."""
        return self.field.removesuffix("_ms")

    @property
    def request_field(self) -> str:
        """The name in `CreateStreamRequest`, such as `retentionMaxAge`."""
        first, *others = self.name.split("_")
        return first + "".join(map(str.capitalize, others))


def _setting(*about: Any, **more: Any) -> Any:
    """Declare a dataclass field as a setting. The arguments are those of `StreamSettingSpec`, without
    `field`."""
    return field(default=None, metadata={"setting": lambda name: StreamSettingSpec(name, *about, **more)})


@dataclass(frozen=True, slots=True)
class StreamSettings:
    """A stream's overrides of the server's settings. Only None, not 0 or False, means no override."""

    retention_max_bytes: int | None = _setting(
        "size",
        "Maximum size",
        "maximum size of a partition, such as 10GB; 0 means no limit",
        "per partition, such as 10GB; 0 for no limit",
        unlimited=True,
    )
    retention_max_messages: int | None = _setting(
        "number",
        "Maximum number of messages",
        "messages to keep per partition, enforced in whole segments; 0 means no limit",
        "per partition; 0 for no limit",
        unlimited=True,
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
    )
    cleaner_interval_ms: int | None = _setting(
        "duration", "Retention check interval", "how often retention is checked", shortest=SECOND
    )
    segment_max_bytes: int | None = _setting(
        "size", "Maximum segment size", "start a new segment at this size", "such as 256MiB"
    )
    segment_max_age_ms: int | None = _setting(
        "duration", "Maximum segment age", "start a new segment at this age", "such as 1d", shortest=MINUTE
    )
    compact_enabled: bool | None = _setting(
        "switch", "Keep only the newest message of each key", "keep only the newest message of each key"
    )
    compact_tombstones: bool | None = _setting(
        "switch",
        "An empty value deletes its key",
        "delete a key when its newest message has an empty value",
        level=FeatureLevel.TOMBSTONES,
    )
    compact_max_goroutines: int | None = _setting("number", "Concurrent compactions", maximum=INT32_MAX)
    auto_pause_time_ms: int | None = _setting(
        "duration",
        "Pause when idle for",
        "pause a partition after this idle time; 0s means never",
        "such as 1h; 0s for never",
        zero="never",
        shortest=SECOND,
    )
    auto_pause_disable_if_subscribers: bool | None = _setting(
        "switch", "Do not pause partitions with subscribers", "do not pause a partition that has subscribers"
    )
    min_isr: int | None = _setting(
        "number",
        "Minimum in-sync replicas",
        "replicas that must be in sync for messages to be committed",
        "required to commit messages",
        maximum=INT32_MAX,
    )
    optimistic_concurrency_control: bool | None = _setting(
        "switch", "Optimistic concurrency control", "check the offset that a publisher expects"
    )
    dedup_window_ms: int | None = _setting(
        "duration",
        "Deduplication window",
        "how long a repeated message (header Nats-Msg-Id) is recognised, such as 2m; 0s for never",
        "for the header Nats-Msg-Id, such as 2m; 0s disables it",
        zero="never",
        shortest=SECOND,
        level=FeatureLevel.DEDUPLICATION,
    )
    nats_acks: bool | None = _setting(
        "switch",
        "Send JetStream-style acks to NATS publishers",
        "answer plain NATS messages that have a reply subject as JetStream does",
        level=FeatureLevel.NATS_ACKS,
    )
    nats_plain: bool | None = _setting(
        "switch",
        "Send plain messages to NATS subscribers",
        "send NATS subscribers the value and headers of what gRPC clients publish, instead of an envelope",
        level=FeatureLevel.NATS_SUBJECTS,
    )
    nats_copies: bool | None = _setting(
        "switch",
        "Copy messages of gRPC clients to NATS",
        "send NATS subscribers what gRPC clients publish to the stream; turning this off saves CPU time",
        level=FeatureLevel.NATS_COPIES,
    )
    nats_zero_suffix: bool | None = _setting(
        "switch",
        "Record <subject>.0 in partition 0",
        "with several partitions, record <subject>.0 in partition 0, as NATS's partition() mapping needs",
        level=FeatureLevel.NATS_SUBJECTS,
    )
    keyed: bool | None = _setting(
        "switch",
        "Keep each key in one partition, and index it",
        "keep each key in one partition and index it, for conditional appends and the history of a key; "
        "the server's age limit does not apply",
        level=FeatureLevel.KEYED_STREAMS,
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
    )
    encryption: bool | None = _setting("switch", "Encrypt on disk", "encrypt messages on disk", fixed=True)
    compression: str | None = _setting(
        "word",
        "Compression",
        "compression of new segments",
        words={"none": "none", "lz4": "lz4", "zstd": "zstd"},
    )
    sync_policy: str | None = _setting(
        "word",
        "Sync messages to disk",
        "when messages are synced to disk",
        words={"always": "before each ack", "interval": "periodically", "never": "never"},
    )
    durability: str | None = _setting(
        "word",
        "Durability",
        "replicated, the default, acks a message once it is committed, which from three replicas on needs "
        "a majority; standard allows acks that one server has given alone, so acked messages can be lost",
        words={REPLICATED: "acks survive the loss of a server", STANDARD: "one server may ack alone"},
        level=FeatureLevel.DURABILITY,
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
    each.name: each.metadata["setting"](each.name) for each in fields(StreamSettings)
}
"""The settings by their names in the metadata."""


def level_of_settings(names: Iterable[str]) -> FeatureLevel:
    """Return the feature level that knows these settings. A lower one would drop them from its snapshots."""
    return max((FIELDS[name].level for name in names if name in FIELDS), default=FeatureLevel.BASE)


SETTINGS = {setting.name: setting for setting in FIELDS.values()}
"""The settings by their names in the client."""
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
