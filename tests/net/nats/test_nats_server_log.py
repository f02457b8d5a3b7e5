"""The levels at which the lines of the embedded NATS server are logged."""

from logging import DEBUG, ERROR, INFO, WARNING

import pytest

from liftbridge.net.nats.server_log import read_line

ROUTE = "[ERR] Error trying to connect to route (attempt {}): dial tcp 10.0.0.2:6222: i/o timeout"
PASSWORDS = "[WRN] Plaintext passwords detected, use nkeys or bcrypt"


@pytest.mark.parametrize(
    ("text", "is_private", "level", "is_wait", "part"),
    [
        (ROUTE.format(1), True, INFO, True, "10.0.0.2:6222"),
        (ROUTE.format(2), True, INFO, False, "10.0.0.2:6222"),
        (ROUTE.format(30), True, WARNING, False, "i/o timeout; start that server, or open its route port"),
        (PASSWORDS, True, DEBUG, False, "Plaintext"),
        (PASSWORDS, False, WARNING, False, "Plaintext"),
        ("[INF] Slow Consumer Detected", True, WARNING, False, "Slow Consumer"),
        ("[ERR] TLS route handshake error", True, ERROR, False, "handshake"),
    ],
)
def test_only_what_needs_attention_is_a_warning(text, is_private, level, is_wait, part):
    line = read_line(f"[7] 2027/01/08 12:00:00.000001 {text}", has_private_config=is_private)
    assert (line.level, line.is_wait) == (level, is_wait) and part in line.message
