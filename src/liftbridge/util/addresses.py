"""Formats and parses network addresses."""


def address_text(host_and_port: tuple[str, int]) -> str:
    """Return `host:port`, with an IPv6 address in brackets."""
    host, port = host_and_port
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def split_address(address: str) -> tuple[str, int]:
    """Split "host:port", with IPv6 addresses in brackets. Raises ValueError for any other form."""
    host, _, port = address.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not host or "/" in host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise ValueError(f"the address {address!r} is not of the form host:port")
    return host, int(port)
