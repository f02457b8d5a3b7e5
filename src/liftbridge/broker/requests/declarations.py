"""Declares a kind of request between servers: its name on the wire, and the types that it carries.

Invariant: names and encodings never change, because released servers work beside new ones. A server declines
a name that it does not know. tests/broker/requests/test_declarations.py lists all of them.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import trio
from google.protobuf.message import DecodeError

from .failures import NoResponse, RequestDeclinedError, ResponseLostError, UnreachableError

T = TypeVar("T")
Question = TypeVar("Question")
Answer = TypeVar("Answer")

logger = logging.getLogger("liftbridge.cluster")


@dataclass(frozen=True)
class Codec(Generic[T]):
    """The encoding of a question or an answer."""

    encode: Callable[[T], bytes]
    decode: Callable[[bytes], T]

    @staticmethod
    def of(kind: type[Answer] | Codec[Answer]) -> Codec[Answer]:
        """Return the codec for a class of protobuf messages, or `kind` itself if it is a codec."""
        message: Any = kind
        return kind if isinstance(kind, Codec) else Codec(message.SerializeToString, message.FromString)


NOTHING: Codec[None] = Codec(lambda _: b"", lambda _: None)
BYTES: Codec[bytes] = Codec(bytes, bytes)
TEXT: Codec[str] = Codec(str.encode, lambda data: data.decode(errors="replace"))


class BulkAnswer(bytes):
    """An encoded answer that the link sends within its window, and behind all other messages."""


class PeerRequest(Generic[Question, Answer]):
    """A kind of request. `question` and `answer` are each a class of protobuf messages or a codec.

    `is_bulk` means that the answers can be large, and that no live message waits for them.
    """

    def __init__(
        self,
        name: str,
        question: type[Question] | Codec[Question],
        answer: type[Answer] | Codec[Answer],
        *,
        is_bulk: bool = False,
    ) -> None:
        self.name = name
        self._is_bulk = is_bulk
        self.question: Codec[Question] = Codec.of(question)
        self.answer: Codec[Answer] = Codec.of(answer)

    async def send(
        self, link: Callable[[str, bytes], Awaitable[bytes]], question: Question, seconds: float = math.inf
    ) -> Answer | NoResponse:
        """Send a question through `link`, which takes a name and a payload, and return the answer."""
        with trio.move_on_after(seconds):
            try:
                return self.answer.decode(await link(self.name, self.question.encode(question)))
            except UnreachableError as error:
                return NoResponse(str(error))
            except RequestDeclinedError as error:
                return NoResponse(str(error), declined=True)
            except ResponseLostError as error:
                return NoResponse(str(error), lost=True)
            except DecodeError as error:
                logger.warning("the answer to a request of kind %s cannot be decoded: %s", self.name, error)
                return NoResponse(f"the answer is unreadable: {error}", lost=True)
        return NoResponse(f"no answer within {seconds:g} seconds", late=True)

    async def handle(self, handler: Callable[[Question], Awaitable[Answer]], payload: bytes) -> bytes:
        """Pass a question that another server has sent to `handler`, and return the encoded answer."""
        encoded = self.answer.encode(await handler(self.question.decode(payload)))
        return BulkAnswer(encoded) if self._is_bulk else encoded
