"""What the command line says in a cluster with `streams.durability: replicated`."""

from __future__ import annotations

import pytest
from calls import fresh
from cli_support import cli
from operating import wait_formed
from servers import NO_FAILOVER, Servers


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    config = NO_FAILOVER | {"streams.durability": "replicated"}
    with Servers(tmp_path_factory.mktemp("replicated"), 3, config) as servers:
        wait_formed(servers.all)
        yield servers[0]


@pytest.mark.parametrize(
    ("flags", "raised"),
    [
        ("", None),
        ("--replication-factor 3 --min-isr 2", None),
        ("--replication-factor 2 --min-isr 1 --durability standard", None),
        ("--replication-factor 1", "3 replicas instead of 1"),
        ("--min-isr 1", "a minimum ISR of 2 instead of 1"),
        ("--replication-factor 2 --min-isr 1", None),
        ("--replication-factor 1 --min-isr 1", "3 replicas instead of 1 and a minimum ISR of 2 instead of 1"),
    ],
)
def test_creation_says_which_flags_were_raised(server, flags, raised):
    note = cli(server, "stream", "create", fresh(), *flags.split()).err
    if raised is None:
        assert not note
    else:
        assert f"has {raised}, because" in note and "`--durability standard`" in note
