"""The file with the sources of mirrors."""

from __future__ import annotations

from pathlib import Path

import pytest

from liftbridge.broker.config.mirror_sources import MirrorSource, read_sources
from liftbridge.broker.config.values import ConfigError


def test_sources_from_a_file_of_windows(tmp_path):
    text = "EU:\r\n  servers: [a:1, b:2]\r\n  tls: {ca: ca.pem}\r\n  token.file: /t\r\nus.servers: c:3\r\n"
    (tmp_path / "sources").write_text(text, encoding="utf-8-sig")
    assert read_sources(tmp_path / "sources") == {
        "eu": MirrorSource("eu", ("a:1", "b:2"), True, tmp_path / "ca.pem", token_file=Path("/t")),
        "us": MirrorSource("us", ("c:3",)),
    }


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("eu: {servers: [a]}", "host:port"),
        ("eu: {tls.ca: x}", "has no servers"),
        ("eu: {servers: [a:1], token: hunter2}", 'unknown key "eu.token"'),
        ("eu.example.org: {servers: [a:1]}", "without dots"),
        ("e u: {servers: [a:1]}", "no name"),
        ("eu: {servers: [a:1], tls.key: k}", "without tls.cert"),
        ("eu: {servers: [a:1], tls.ca: c, tls.enabled: false}", "remove one"),
    ],
)
def test_mistakes_are_named_without_a_secret(tmp_path, text, error):
    (tmp_path / "sources").write_text(text)
    with pytest.raises(ConfigError, match=error) as raised:
        read_sources(tmp_path / "sources")
    assert "hunter2" not in str(raised.value)
