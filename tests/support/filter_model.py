"""A plain model of filters, and random messages and filters that meet its corner cases."""

from __future__ import annotations

import random
import re
from dataclasses import dataclass
from typing import Any

TOKENS = ("a", "b", "ab", "é", "a*", ">b", "long-one-a", "long-one-b", "x" * 125)
KEYS = (b"", b"k", b"k1", b"k2", b"\x00", b"\xff" * 200)
NAMES = ("h", "H", "hh", "", "ü")
VALUES = (b"", b"v", b"vv", b"\x00\xff", b"w" * 300)


@dataclass(frozen=True)
class Model:
    """A filter, as the arguments of `subscribe` have it."""

    subjects: list[str] | None
    keys: list[bytes] | None
    headers: dict[str, bytes | None] | None

    def passes(self, message: Any) -> bool:
        """Whether a message passes, as a subscriber without a filter gets it."""
        if self.subjects and not any(re.fullmatch(_regex(each), message.subject) for each in self.subjects):
            return False
        if self.keys and message.key not in self.keys:
            return False
        for name, value in (self.headers or {}).items():
            if name not in message.headers or (value is not None and message.headers[name] != value):
                return False
        return True


def _regex(subject: str) -> str:
    return r"\.".join({"*": r"[^.]*", ">": ".*"}.get(token, re.escape(token)) for token in subject.split("."))


def subject(rng: random.Random, root: str = "s") -> str:
    """The subject of a message."""
    return ".".join([root, *rng.choices(TOKENS, k=rng.randint(1, 3))])


def headers(rng: random.Random) -> dict[str, bytes]:
    """The headers of a message."""
    return {name: rng.choice(VALUES) for name in rng.sample(NAMES, rng.randint(0, 3))}


def model(rng: random.Random, root: str = "s") -> Model:
    """A filter with at least one part."""

    def pattern() -> str:
        tokens = [rng.choice([root, root, "*"]), *rng.choices([*TOKENS, "*", "*"], k=rng.randint(0, 3))]
        return ".".join([*tokens, ">"] if rng.random() < 0.3 else tokens)

    parts = rng.sample("skh", rng.choice([1, 1, 1, 2, 3]))
    wanted: dict[str, bytes | None] = {
        name: rng.choice([None, None, *VALUES]) for name in rng.sample(NAMES, rng.choice([1, 1, 2]))
    }
    if rng.random() < 0.15:  # the server adds these two
        wanted = rng.choice([{"subject": f"{root}.a".encode()}, {"reply": b""}, {"reply": None}])
    return Model(
        [pattern() for _ in range(rng.choice([1, 2, 5, 40]))] if "s" in parts else None,
        rng.sample([*KEYS, b"none"], rng.randint(1, 4)) if "k" in parts else None,
        wanted if "h" in parts else None,
    )
