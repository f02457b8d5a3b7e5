"""The description of a cluster that `cluster init` stores, so that `add-host` and `renew` need no flags.

Invariants:
- A plan has no secrets, and its values are checked whether they come from flags or from its file.
- A host's ports depend only on the hosts before it, so adding a host changes no other.

Tests: tests/cli/clusters/test_cli_setup.py.
"""

from __future__ import annotations

import ipaddress
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from urllib.parse import urlsplit

from liftbridge.protocol.credentials import is_loopback
from liftbridge.util.addresses import address_text

ADMIN_FOLDER = "admin"
DEFAULT_NAMESPACE = "liftbridge-default"
MAX_HOSTS = 100
# The servers on one machine have ports that are this far apart.
PORT_STEP = 10

# Names become folders, server ids, parts of NATS subjects and common names of certificates.
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}")
_LABEL = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"
_DNS_NAME = re.compile(rf"(?=.{{1,253}}$)(?:{_LABEL}\.)*(?![0-9]+$){_LABEL}")


@dataclass(frozen=True)
class Host:
    """A server. `earlier` is the number of servers before it that share its machine."""

    name: str
    address: str
    earlier: int = 0

    @property
    def api_port(self) -> int:
        return 9292 + PORT_STEP * self.earlier

    @property
    def metrics_port(self) -> int:
        return 9300 + PORT_STEP * self.earlier

    @property
    def nats_port(self) -> int:
        return 4222 + PORT_STEP * self.earlier

    @property
    def route_port(self) -> int:
        return 6222 + PORT_STEP * self.earlier

    def at(self, port: int) -> str:
        """Return the address at which others reach one of its ports."""
        return address_text((self.address, port))

    def bound(self, port: int, everywhere: str = "") -> str:
        """Return the address on which it opens a port.

        That is all interfaces, because the address may be that of a NAT, and Debian resolves a machine's own
        name to loopback.
        """
        return address_text((_machine(self.address) if is_loopback(self.address) else everywhere, port))

    def __str__(self) -> str:
        return f"{self.name}={self.address}"


@dataclass(frozen=True)
class ClusterPlan:
    """The choices for a cluster. Creating one raises ValueError if they are invalid.

    Attributes:
        nats_servers: the URLs of an existing NATS; empty for embedded NATS.
        tls_names: names that all certificates have in addition to their host's.
        ca_key: the file with the CA's key, relative to the administrator's folder.
    """

    hosts: tuple[Host, ...]
    namespace: str = DEFAULT_NAMESPACE
    data_dir: str = "data"
    nats_servers: tuple[str, ...] = ()
    tls_names: tuple[str, ...] = ()
    ca_key: str = "ca.key"

    def __post_init__(self) -> None:
        if not _NAME.fullmatch(self.namespace):
            raise ValueError(
                f"{self.namespace!r} is not a namespace: use up to 64 letters, digits, `_` and `-`"
            )
        if not self.data_dir.strip() or not self.data_dir.isprintable():
            raise ValueError(f"{self.data_dir!r} is not a data directory: give a path")
        if self.data_dir.startswith(("/", "~")) and any(host.earlier for host in self.hosts):
            raise ValueError(
                f"several servers on one machine cannot share the data directory {self.data_dir}; give a "
                "relative path, which is in each server's folder"
            )


def hosts_of(texts: Sequence[str]) -> tuple[Host, ...]:
    """Parse hosts of the form `[NAME=]ADDRESS`. Raises ValueError."""
    if not 0 < len(texts) <= MAX_HOSTS:
        raise ValueError(f"a cluster has 1 to {MAX_HOSTS} hosts, not {len(texts)}")
    hosts: dict[str, Host] = {}
    on_machine: Counter[str] = Counter()
    for text in texts:
        if "," in text:
            raise ValueError(f"{text!r} has a comma; separate the hosts with spaces")
        name, is_named, address = text.rpartition("=")
        address = checked_address(address)
        if not is_named:
            is_name = _DNS_NAME.fullmatch(address)
            name = address.partition(".")[0] if is_name else re.sub(r"[.:]+", "-", address).strip("-")
        if not _NAME.fullmatch(name) or name.lower() == ADMIN_FOLDER:
            raise ValueError(
                f"{name!r} cannot be the name of a server: write NAME={address}, with up to 64 letters, "
                f"digits, `_` and `-`, and not {ADMIN_FOLDER}"
            )
        if name.lower() in hosts:  # some file systems ignore case
            raise ValueError(f"there is already a server {name}; give this one another name: NAME={address}")
        hosts[name.lower()] = Host(name, address, on_machine[_machine(address)])
        on_machine[_machine(address)] += 1
    if len({is_loopback(host.address) for host in hosts.values()}) > 1:
        raise ValueError("other machines cannot reach a loopback address; use one for all hosts or for none")
    return tuple(hosts.values())


def _machine(address: str) -> str:
    return "127.0.0.1" if address == "localhost" else address


def checked_address(text: str) -> str:
    """Return a host name or an IP address in the form that a certificate has. Raises ValueError."""
    if _DNS_NAME.fullmatch(name := text.lower()) and text.isascii():
        return name
    try:
        address = ipaddress.ip_address(text[1:-1] if text.startswith("[") and text.endswith("]") else text)
    except ValueError:
        raise ValueError(
            f"{text!r} is neither a host name nor an IP address: use letters, digits, `-` and `.`, no port"
        ) from None
    if address.is_unspecified or address.is_multicast or "%" in text:
        raise ValueError(f"other machines cannot connect to {text}; give the host's own name or address")
    return str(address)


def checked_nats_url(text: str) -> str:
    """Return the URL of a NATS server. Without a scheme, it gets TLS. Raises ValueError."""
    if "@" in text:
        raise ValueError("a NATS server has a login in its URL; remove it, because the servers get their own")
    scheme, is_given, rest = text.strip().rpartition("://")
    try:
        parts = urlsplit(f"//{rest}")
        host, port = checked_address(parts.hostname or ""), parts.port
        is_valid = parts.netloc == rest.removesuffix("/") and port != 0
    except ValueError:
        is_valid = False
    if not is_valid or (is_given and scheme not in ("nats", "tls")):
        raise ValueError(f"{text!r} is not a NATS server such as tls://nats-1:4222")
    return f"{scheme or 'tls'}://{address_text((host, port or 4222))}"
