"""Hides the user, password or token in URLs that an error or a log line shows.

Tests: tests/broker/config/test_config_values.py.
"""

from __future__ import annotations

import re

_NEXT_URL = re.compile(r"(?<=[\s,])(?=(?:nats|tls)://)")
_USER = re.compile(r"^(\[?(?:\w+://)?).*@", re.DOTALL)


def hide_users(text: str) -> str:
    """Return a text of one or several URLs with `***` for everything in front of the last @ of each.

    The URLs need not be valid: a password may contain any character, also those that end it in a valid one.
    """
    return "".join(_USER.sub(r"\1***@", url) for url in _NEXT_URL.split(text))
