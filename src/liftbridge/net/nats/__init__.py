"""Connections to NATS servers, and the embedded one (`embedded.py`).

`transport.py` performs the handshake, `link.py` reads and writes one TCP connection, and `connection.py`
replaces links that fail, with the help of `dialer.py` and `migration.py`. `subscriber.py` keeps the
subscriptions on them. The parser is `native/wire/nats.pxi`.
"""
