"""The settings and the state of the main call, which the parts of one publisher share."""

from __future__ import annotations

import math
from dataclasses import dataclass

from liftbridge.client.options import Options
from liftbridge.client.values import AckPolicy


@dataclass(frozen=True, slots=True)
class PublisherSettings:
    """The arguments of `Client.publisher`, with the defaults filled in."""

    stream: str
    options: Options
    policy: AckPolicy
    ack_timeout: float
    retry_timeout: float
    at_least_once: bool


@dataclass(slots=True)
class MainCallState:
    """The state of a publisher's current call to any server. Calls to leaders end together with it."""

    is_open: bool = False
    is_ending: bool = False  # `flush` has requested a clean end
    is_renewing: bool = False  # it must end because its token has expired
    lacks_nats: bool = False  # its server has refused a message for that reason
    has_response: bool = False  # on this call, or on a call to a leader
    has_ack: bool = False  # likewise
    responded_at: float = -math.inf  # when a main call last received a response
