"""The addresses at which clients and other servers reach this one.

The keys `host` and `port` set the address for clients, and `clustering.host` and `clustering.port` set one
for servers only. A server that listens on all interfaces also announces all addresses of its machine, and
other servers use the first one that responds with the expected identity. Such servers therefore need only a
common NATS server to find each other, even if clients reach them at other ports, as with containers on one
network.

The listening address is always announced, with one exception: if it is a loopback address and
`clustering.host` or `clustering.port` is set, other servers are expected to connect through a proxy.

With TLS, addresses that the certificate covers come first, because the others fail verification.

Tests: tests/broker/connections/test_own_addresses.py, tests/system/clustering/test_default_addresses.py.
"""

from __future__ import annotations

import contextlib
import ipaddress
import socket
import struct
import sys
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509

from liftbridge.broker.config.values import EVERYWHERE
from liftbridge.protocol.credentials import is_loopback

Address = tuple[str, int]

# The number of addresses is limited to keep discovery announcements small (`discovery.py`).
MOST_ADDRESSES = 12
_LOCALHOST = "localhost"
# Addresses are read from /proc and by ioctl, because sandboxed services often may not open netlink sockets.
_INTERFACES_FILE = Path("/proc/net/dev")
_IPV6_FILE = Path("/proc/net/if_inet6")
_GET_ADDRESS = 0x8915  # SIOCGIFADDR of Linux


@dataclass(frozen=True)
class AdvertisedAddresses:
    """The addresses at which this server can be reached.

    Attributes:
        client: the address that is advertised to clients.
        servers: the addresses that other servers try, in order.
        dialled: whether a standalone server advertises to each client the address that the client
            connected to.
        external: other addresses of all servers (`external.addresses`).
    """

    client: Address
    servers: tuple[Address, ...]
    dialled: bool = False
    external: tuple[tuple[str, Address], ...] = ()

    @property
    def is_loopback_only(self) -> bool:
        """Whether only servers on this machine can connect."""
        return all(is_loopback(host) for host, _ in self.servers)

    @property
    def published(self) -> tuple[str, ...]:
        """All addresses as `host:port`, in the form that the metadata stores: the address for
        clients comes first."""
        return tuple(f"{host}:{port}" for host, port in dict.fromkeys((self.client, *self.servers)))


def find_own_addresses(
    *,
    bound: Address,
    client: Address | None,
    cluster_host: str | None,
    cluster_port: int = 0,
    outgoing: Collection[str] = (),
    nats: Collection[Address] = (),
    certificate: Path | None = None,
    external: tuple[tuple[str, Address], ...] = (),
    is_default: bool = False,
) -> AdvertisedAddresses:
    """Determine the addresses of this server. This may block on DNS.

    Args:
        bound: the listening address. `0.0.0.0` means all IPv4 addresses, `::` and "" all addresses.
        client: the configured address for clients, None without one.
        cluster_host, cluster_port: the configured address for servers. Without `cluster_host`, the host of
            `client` is used. Port 0 stands for the listening port.
        outgoing: the local addresses of the connections to NATS.
        nats: the NATS servers. Without a connection, the routes to them tell what `outgoing` would be.
        certificate: the server's certificate file, or None without TLS.
        external: as in `AdvertisedAddresses`.
        is_default: whether `bound` is the loopback address because none is configured.
    """
    port = bound[1]
    if bound[0] in EVERYWHERE:
        if not any(outgoing):
            outgoing = [_source_for(each) for each in nats]
        known = dict.fromkeys((*outgoing, *machine_addresses(), *host_names()))
        hosts = [host for host in known if host and not _is_loopback(host)]
        if bound[0] == "0.0.0.0":
            hosts = [host for host in hosts if ":" not in host]
        hosts = [*hosts[: MOST_ADDRESSES - 1], _LOCALHOST]
    elif client is not None and _is_loopback(bound[0]) and (cluster_host is not None or cluster_port):
        hosts = []
    else:
        hosts = [bound[0], _LOCALHOST] if is_default else [bound[0]]
    if certificate is not None:
        names = certificate_names(certificate)
        hosts.sort(key=lambda host: host not in names)
    addresses = [(host, port) for host in hosts]
    first = [] if client is None else [client]
    if cluster_host is not None:
        first.insert(0, (cluster_host, cluster_port or port))
    elif cluster_port and client is not None:
        first.insert(0, (client[0], cluster_port))
    return AdvertisedAddresses(
        client or addresses[0],
        tuple(dict.fromkeys((*first, *addresses))),
        dialled=client is None and (is_default or bound[0] in EVERYWHERE),
        external=external,
    )


def _source_for(destination: Address) -> str:
    """Return the local address that a connection to `destination` would have, or "". This sends nothing."""
    with contextlib.suppress(OSError):
        family, kind, _, _, address = socket.getaddrinfo(*destination, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as unsent:
            unsent.connect(address)
            return str(unsent.getsockname()[0])
    return ""


def machine_addresses() -> Iterator[str]:
    """Yield the IP addresses of the network interfaces. This only works on Linux."""
    if sys.platform != "linux":
        return
    import fcntl

    with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        for line in _INTERFACES_FILE.read_text().splitlines()[2:]:
            name = line.partition(":")[0].strip()
            request = struct.pack("256s", name.encode()[:15])
            try:
                answer = fcntl.ioctl(any_socket.fileno(), _GET_ADDRESS, request)
            except OSError:
                continue  # this interface has no IPv4 address
            yield socket.inet_ntoa(answer[20:24])
    with contextlib.suppress(OSError):
        for line in _IPV6_FILE.read_text().splitlines():
            digits, _, _, scope, *_ = line.split()
            if scope == "00":
                yield str(ipaddress.IPv6Address(int(digits, 16)))


def host_names() -> Iterator[str]:
    """Yield the host names of this machine that resolve to an address other than loopback."""
    for name in dict.fromkeys((socket.gethostname(), socket.getfqdn())):
        try:
            resolved = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
        except OSError:
            continue
        if any(not _is_loopback(str(address[0])) for *_, address in resolved):
            yield name


def is_foreign_host(host: str) -> bool:
    """Return whether a host has addresses, and this machine has none of them. This may block on DNS."""
    try:
        resolved = socket.getaddrinfo(host, 0, type=socket.SOCK_DGRAM)
    except (OSError, UnicodeError):
        return False
    for family, kind, _, _, address in resolved:
        with contextlib.suppress(OSError), socket.socket(family, kind) as probe:
            probe.bind(address)
            return False
    return True


def certificate_names(path: Path) -> frozenset[str]:
    """Return the host names and IP addresses that a certificate lists. Wildcards are not expanded."""
    try:
        alternatives = x509.load_pem_x509_certificate(path.read_bytes()).extensions.get_extension_for_class(
            x509.SubjectAlternativeName
        )
    except (OSError, ValueError, x509.ExtensionNotFound):
        return frozenset()  # the error is reported when the certificate is loaded for TLS
    names = alternatives.value
    addresses = map(str, names.get_values_for_type(x509.IPAddress))
    return frozenset((*names.get_values_for_type(x509.DNSName), *addresses))


def _is_loopback(host: str) -> bool:
    if host == _LOCALHOST:
        return True
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return False
    return address.is_loopback or address.is_unspecified or address.is_link_local
