"""Ways in which one server fails. Each is a context manager, and the failure lasts as long as its block.

`timed_faults.py` applies them one at a time, and `faults.py` together with other faults.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager

from harness import Server, freeze

from .network import CLIENT, NATS, Network

Impairment = Callable[[Network, Server], AbstractContextManager[None]]


@contextmanager
def killed(network: Network, victim: Server) -> Iterator[None]:
    """The process is killed, and restarts afterwards."""
    victim.kill()
    yield
    victim.spawn()


@contextmanager
def paused(network: Network, victim: Server) -> Iterator[None]:
    """The process is stopped with SIGSTOP, and its connections stay open."""
    freeze(victim.pid)
    try:
        yield
    finally:
        os.kill(victim.pid, signal.SIGCONT)


@contextmanager
def syncs_hang(network: Network, victim: Server) -> Iterator[None]:
    """No sync returns until the end of the block."""
    machine = network.machines[victim.server_id]
    machine.hangs()
    try:
        yield
    finally:
        machine.well()


@contextmanager
def syncs_fail(network: Network, victim: Server) -> Iterator[None]:
    """Every sync fails. A failed sync is final, so the server is restarted afterwards."""
    machine = network.machines[victim.server_id]
    machine.broken()
    yield
    machine.well()
    victim.kill()  # it may have exited already
    victim.spawn()


@contextmanager
def nats_refused(network: Network, victim: Server) -> Iterator[None]:
    """The connections to NATS are reset, and new ones are refused."""
    network.proxies.refuse(victim.server_id, NATS)
    yield
    network.proxies.heal(victim.server_id, NATS)


def nats_silent(network: Network, victim: Server) -> AbstractContextManager[None]:
    """Nothing passes between the server and NATS."""
    return _isolated(network, victim, [NATS])


def cut_from_servers(network: Network, victim: Server) -> AbstractContextManager[None]:
    """The server reaches NATS and its clients, but no other server."""
    return _isolated(network, victim, _peers(network, victim))


def only_clients(network: Network, victim: Server) -> AbstractContextManager[None]:
    """The server is cut off from everything but its clients."""
    return _isolated(network, victim, [*_peers(network, victim), NATS])


def unreachable(network: Network, victim: Server) -> AbstractContextManager[None]:
    """The server is cut off from everything, and no connection is closed, as after a loss of power."""
    return _isolated(network, victim, [*_peers(network, victim), NATS, CLIENT])


def cannot_send(network: Network, victim: Server) -> AbstractContextManager[None]:
    """The server hears the other servers, but they do not hear it."""
    return _cut(network, [(victim.server_id, peer) for peer in _peers(network, victim)])


def cannot_receive(network: Network, victim: Server) -> AbstractContextManager[None]:
    """The other servers hear the server, but it does not hear them."""
    return _cut(network, [(peer, victim.server_id) for peer in _peers(network, victim)])


def server_connections_stop(network: Network, victim: Server) -> AbstractContextManager[None]:
    """The open connections to other servers and to NATS carry nothing more, while new ones work."""
    return _silenced(network, [(victim.server_id, other) for other in (*_peers(network, victim), NATS)])


def client_connections_stop(network: Network, victim: Server) -> AbstractContextManager[None]:
    """The open connections of clients to all servers carry nothing more, as if a NAT gateway had forgotten
    them. New ones work."""
    return _silenced(network, [(CLIENT, name) for name in network.names])


# These need `Network.machines`.
OF_DISKS = (syncs_hang, syncs_fail)


def _peers(network: Network, victim: Server) -> list[str]:
    return [name for name in network.names if name != victim.server_id]


def _isolated(network: Network, victim: Server, others: Sequence[str]) -> AbstractContextManager[None]:
    name = victim.server_id
    return _cut(network, [way for other in others for way in ((name, other), (other, name))])


@contextmanager
def _cut(network: Network, ways: Sequence[tuple[str, str]]) -> Iterator[None]:
    for way in ways:
        network.proxies.cut(*way)
    yield
    for way in ways:
        network.proxies.heal(*way)


@contextmanager
def _silenced(network: Network, pairs: Sequence[tuple[str, str]]) -> Iterator[None]:
    for pair in pairs:
        network.proxies.silence(*pair)
    yield
    for pair in pairs:
        network.proxies.heal(*pair)
