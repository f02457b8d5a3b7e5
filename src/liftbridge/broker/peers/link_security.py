"""How this server secures its connections to other servers, for links and forwarded calls alike."""

from __future__ import annotations

import ssl

from .cluster_secrets import ClusterSecrets


class LinkSecurity:
    """The secrets and the TLS settings of connections between servers.

    Attributes:
        tls: the context of new outgoing connections, or None for plaintext.
        or_plaintext: whether to connect without TLS to a server that does not offer it.
    """

    def __init__(
        self, secrets: ClusterSecrets, tls: ssl.SSLContext | None, *, or_plaintext: bool = False
    ) -> None:
        self.secrets = secrets
        self.tls = tls
        self.or_plaintext = or_plaintext
        if tls is not None:
            self.use_tls(tls)

    def use_tls(self, tls: ssl.SSLContext) -> None:
        """Use another context for new connections."""
        assert self.tls is not None, "links do not change from plaintext to TLS"
        assert self.secrets.are_required or (tls.verify_mode is ssl.CERT_REQUIRED and tls.check_hostname), (
            "without a secret certificates are all that authenticates a server"
        )
        tls.set_alpn_protocols(["h2"])
        self.tls = tls
