"""Selects a running cluster with the connection flags, variables and contexts of `liftbridge`.

Invariant: only `--server` or `--context` selects one. The current context and LIFTBRIDGE_CLIENT_SERVER do
not, so that a plain `liftbridge-bench` never puts load on a production cluster.
"""

from __future__ import annotations

import argparse
import os
from itertools import zip_longest

from liftbridge.admin import connection
from liftbridge.admin.context_file import ConnectionContext
from liftbridge.bench.errors import BenchError
from liftbridge.bench.server import ServerUnderTest, address
from liftbridge.protocol.credentials import is_loopback
from liftbridge.util.addresses import address_text

SYNC_UNKNOWN = "as the running server has it"
DEFAULT_PORT = 9292
LOCAL_NATS = "127.0.0.1:4222"

REQUEST_TIMEOUT = 60.0  # in seconds; creating thousands of partitions takes longer than other requests


def selected(options: argparse.Namespace) -> bool:
    """Return whether the options name a running cluster."""
    return options.server is not None or options.context is not None


def check(options: argparse.Namespace) -> None:
    """Raise BenchError if there are connection flags, but no cluster to use them for."""
    if not selected(options) and connection.from_flags(options) != ConnectionContext():
        raise BenchError("the connection flags are for a running server; name it with --server or --context")


def check_nats(options: argparse.Namespace, via: str, alternative: str = "--via batches") -> None:
    """Raise BenchError if a load needs NATS, and there is no reason to expect that on this machine.

    `alternative` is the option with which the workload publishes over gRPC instead.
    """
    if via not in ("nats", "plain") or options.nats is not None:
        return
    hosts = (address(each, DEFAULT_PORT)[0] for each in connection.servers_in_flags(options))
    if options.context is not None or not all(map(is_loopback, hosts)):
        raise BenchError(
            "this workload publishes through NATS; name the cluster's NATS server with --nats HOST:PORT, or "
            f"publish over gRPC with `{alternative}`"
        )


def cluster(options: argparse.Namespace) -> ServerUnderTest:
    """Return the servers that the options name, without connecting. Raises BenchError and CommandError."""
    # Unlike `liftbridge`, this command also accepts URLs and hosts without a port.
    complete = [address_text(address(item, DEFAULT_PORT)) for item in connection.servers_in_flags(options)]
    flags = connection.from_flags(argparse.Namespace(**vars(options) | {"server": complete}))
    target = connection.resolve_target(options.context, flags, os.environ, REQUEST_TIMEOUT)
    pids = options.server_pid or []
    if len(pids) > len(target.servers):
        raise BenchError("there are more process ids than servers; give one --server for each --server-pid")
    nats = address(LOCAL_NATS if options.nats is None else options.nats, 4222)
    first, *others = (
        ServerUnderTest(address(server, DEFAULT_PORT), nats, SYNC_UNKNOWN, pid)
        for server, pid in zip_longest(target.servers, pids)
    )
    return ServerUnderTest(
        first.grpc, nats, SYNC_UNKNOWN, first.pid, options.nats_pid, others=tuple(others), remote=target
    )
