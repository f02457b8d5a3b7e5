"""Formats network addresses."""


def address_text(host_and_port: tuple[str, int]) -> str:
    """Return `host:port`, with an IPv6 address in brackets."""
    host, port = host_and_port
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
