"""The settings that an operator can give a work queue, each declared once as a field of `QueueSettings`.

They are part of the stream's metadata, so they can be set before the queue has a worker, and apply to all of
its partitions. They take precedence over the values that workers ask for. The server, the client, the flags
of `queue edit` and the keys of `liftbridge apply` all read these declarations.

Invariant: the messages `QueueSettings` of the `.proto` files have `group` and these fields, by these names.
"""

from __future__ import annotations

import unicodedata
from dataclasses import dataclass, field, fields
from typing import Any, Literal, NamedTuple

from liftbridge.util.quantities import DAY, MILLISECOND

MAX_GROUP_BYTES = 255
MAX_DELIVER = 1_000_000
MAX_RETRY_DELAY_MS = 7 * DAY // MILLISECOND


class QueueSettingSpec(NamedTuple):
    """The declaration of one queue setting. A number or a duration, which is in ms, is at least 1."""

    field: str
    kind: Literal["number", "duration", "switch"]
    help: str
    maximum: int = 1

    @property
    def name(self) -> str:
        """The setting's name in the client. Its flag has dashes for underscores."""
        return self.field.removesuffix("_ms")


def _setting(*about: Any) -> Any:
    return field(default=None, metadata={"setting": QueueSettingSpec("", *about)})


@dataclass(frozen=True, slots=True)
class QueueSettings:
    """The settings that an operator has given a queue. None leaves a setting to the workers."""

    max_deliver: int | None = _setting(
        "number", "deliveries after which a job becomes a dead letter", MAX_DELIVER
    )
    retry_delay_ms: int | None = _setting(
        "duration", "delay after a job's first failure; it doubles with each further one", MAX_RETRY_DELAY_MS
    )
    max_retry_delay_ms: int | None = _setting("duration", "longest delay after a failure", MAX_RETRY_DELAY_MS)
    ordered: bool | None = _setting(
        "switch", "run the jobs of each key one at a time; turning this off refuses workers that ask for it"
    )

    @classmethod
    def of_message(cls, message: Any) -> QueueSettings:
        return cls(**{name: getattr(message, name) for name in QUEUE_FIELDS if message.HasField(name)})

    def given(self) -> dict[str, Any]:
        """Return the settings that are not None, by field name."""
        return {name: value for name in QUEUE_FIELDS if (value := getattr(self, name)) is not None}


QUEUE_FIELDS: dict[str, QueueSettingSpec] = {
    each.name: each.metadata["setting"]._replace(field=each.name) for each in fields(QueueSettings)
}
"""The settings by their names in the metadata."""
QUEUE_SETTINGS = {setting.name: setting for setting in QUEUE_FIELDS.values()}
"""The settings by their names in the client."""
NO_QUEUE_SETTINGS = QueueSettings()


def is_name(text: str, max_bytes: int = MAX_GROUP_BYTES) -> bool:
    """Return whether a group, or a worker with its own limit, can have this name."""
    return 0 < len(text.encode()) <= max_bytes and all(unicodedata.category(each) != "Cc" for each in text)


def check_delays(first: float | None, longest: float | None) -> None:
    """Raise ValueError if a queue's first retry delay exceeds its longest one."""
    if first and longest and first > longest:
        raise ValueError(
            "retry-delay is longer than max-retry-delay, which would shorten it; raise the latter"
        )


def client_values(settings: QueueSettings) -> dict[str, Any]:
    """Return settings as the arguments of the client's `edit_queue`, whose durations are in seconds."""
    return {
        QUEUE_FIELDS[name].name: value / 1000 if QUEUE_FIELDS[name].kind == "duration" else value
        for name, value in settings.given().items()
    }
