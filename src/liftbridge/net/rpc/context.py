"""What an RPC handler knows about its call and its caller."""

import math
from dataclasses import dataclass, field
from typing import Any

Metadata = tuple[tuple[str, "str | bytes"], ...]
_AGENT_CHARACTERS = 100


@dataclass(frozen=True, slots=True)
class CallContext:
    """The caller, deadline and metadata of one gRPC call."""

    method: str
    """The path of the method, "/proto.API/Publish"."""
    peer: str
    """The address of the caller, "ipv4:10.0.0.1:51234" or "ipv6:[::1]:51234"."""
    deadline: float = math.inf
    """The time at which the caller stops waiting, on the scale of `trio.current_time()`."""
    metadata: Metadata = ()
    """The caller's custom headers in order. Values of names that end in "-bin" are bytes."""
    peer_certificate: "dict[str, Any] | None" = field(default=None, repr=False)
    """The client's verified certificate, as `ssl.SSLSocket.getpeercert()` returns it; None without one."""

    authority: str = ""
    """The host and port that the client used to connect; "" if unknown."""

    @property
    def address(self) -> str:
        """The host and port of the caller."""
        return self.peer.removeprefix("ipv4:").removeprefix("ipv6:")

    @property
    def agent(self) -> str:
        """The beginning of the caller's user agent."""
        agent = next((value for name, value in self.metadata if name == "user-agent"), "")
        return str(agent)[:_AGENT_CHARACTERS]

    @property
    def has_deadline(self) -> bool:
        """Whether the caller has set a deadline. `Publish` and `PublishToSubject` wait for an ack only if
        there is a deadline."""
        return self.deadline != math.inf
