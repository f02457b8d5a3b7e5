"""The causes and next steps for calls that a server refuses or ends during a run."""

from __future__ import annotations

from dataclasses import dataclass
from urllib.parse import unquote

from liftbridge.client import StatusCode
from liftbridge.protocol.error_texts import reason_in_text

INTERRUPTED = (
    "a run ends if a server is lost or a leader changes; wait until `liftbridge cluster status` shows no "
    "problems, then run the benchmark again"
)
_ADVICE = {
    "PERMISSION_DENIED": "ask an administrator for the role manage on the streams "
    "`bench-*`, or use another certificate or token",
    "UNAUTHENTICATED": "give a valid token with --token-file, or --tls-cert",
}
_INTERRUPTIONS = ("UNAVAILABLE", "NOT_LEADER", "NO_LEADER", "PUBLISH_AGAIN", "OUTCOME_UNKNOWN")


@dataclass(frozen=True)
class Failure:
    """An error from a server: its text, the name of its code, and its reason in docs/reference/errors.md."""

    text: str
    code: str = ""
    reason: str = ""

    @classmethod
    def of_status(cls, status: int | None, text: str, reason: str = "") -> Failure:
        """Return the failure of a call that ended with this gRPC status, or without one."""
        if status is None:
            return cls("the call was cut off", "UNAVAILABLE")
        code = next((each.name for each in StatusCode if each == status), "UNKNOWN")
        text = unquote(text) or "no text"
        return cls(f"{code}: {text}", code, reason or reason_in_text(code, text))

    def with_advice(self) -> str:
        """Return the text, followed by the next step for a user of the benchmark."""
        if self.code in _INTERRUPTIONS or self.reason in _INTERRUPTIONS:
            # The server's own advice, such as "subscribe again", is meant for applications.
            return f"{self.text.partition('; ')[0]}; {INTERRUPTED}"
        advice = _ADVICE.get(self.code, "check `liftbridge cluster status` and that server's log")
        return f"{self.text}; {advice}"
