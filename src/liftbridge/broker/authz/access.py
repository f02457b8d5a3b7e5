"""The service that controls who may connect and call: TLS certificates and client authorization.

It reads their files at startup, when they change, and on SIGHUP. Open connections keep the certificate of
their handshake, and new ones get the new certificate. The certificates, the policy and the tokens are each
replaced atomically. If a file is missing, incomplete or expired, or does not match its key, the old version
stays in force and the log names the file. An expired certificate is accepted only as a replacement for one
that has also expired. The same holds for one that the other servers would refuse. The embedded NATS
server reloads after this one, and not while this one refuses its new certificate, which may be the same file.

Tests: tests/system/server/test_server_tls.py, tests/system/server/test_server_authz.py.
"""

from __future__ import annotations

import logging
import ssl
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path

import trio

from liftbridge.broker.authz import AuditLog, AuthzFileError, RpcAuthorizer, TokenAuthenticator
from liftbridge.broker.config import ConfigError, ServerConfig
from liftbridge.broker.config.certificates import CertificateMonitor
from liftbridge.broker.config.tls import peer_ssl_context, server_ssl_context
from liftbridge.broker.services import BaseServerService, ServerProblem
from liftbridge.core.metadata.access import AccessTable, StoredToken
from liftbridge.protocol.conditions import StatusCondition
from liftbridge.protocol.token_file import NEVER, TokenFileError
from liftbridge.util.containment import retrying
from liftbridge.util.file_watch import FileChangeWatcher
from liftbridge.util.prometheus import MetricFamilies

logger = logging.getLogger("liftbridge")

UseTls = Callable[[ssl.SSLContext], None]
# Returns why other servers could not connect, given the contexts for incoming and outgoing connections.
FindFault = Callable[[ssl.SSLContext, ssl.SSLContext], str]

_REFUSED = {
    "policy": StatusCondition.POLICY_REFUSED,
    "tokens": StatusCondition.TOKENS_REFUSED,
    "certificate": StatusCondition.CERTIFICATE_REFUSED,
}


class AccessControlService(BaseServerService):
    """The service that loads and reloads certificates, the policy and tokens.

    `reloaded` is called when all requested reloads have finished.

    Attributes:
        server_tls, peer_tls: the current TLS contexts, for incoming connections and for connections to
            other servers. None without TLS.
        authorizer: None if authorization is disabled.
        tokens: None if this server accepts no tokens.
        knows_stored: whether `use_stored` has been called. Until then, a revoked token may look valid.
    """

    server_tls: ssl.SSLContext | None = None
    peer_tls: ssl.SSLContext | None = None
    authorizer: RpcAuthorizer | None = None
    tokens: TokenAuthenticator | None = None
    knows_stored = False

    def __init__(self, config: ServerConfig, reloaded: Callable[[], None]) -> None:
        self._config = config
        self._reloaded = reloaded
        self.certificates = CertificateMonitor(config.tls, config.clustering, config.nats)
        # Start watching before the files are first read, so that changes during a slow startup are noticed.
        self._certificate_files = FileChangeWatcher(_certificate_files(config))
        self._access_files = FileChangeWatcher(_access_files(config))
        self._due: set[FileChangeWatcher] = set()
        self._asked = trio.Event()
        self._reload_nats: Callable[[], None] | None = None

    async def read(self) -> None:
        """Read all files. Raises ConfigError."""
        self.server_tls = self._server_context()
        self.tokens, self.authorizer = _authorization(self._config)
        self.peer_tls = peer_ssl_context(self._config.tls, self._config.clustering)
        await trio.to_thread.run_sync(self.certificates.read)

    def use_stored(self, stored: AccessTable, changed: Sequence[StoredToken] | None = None) -> None:
        """Put the cluster's tokens and grants into force, and end the calls that are no longer allowed.

        `changed` are the only tokens that differ from the last call, if that is known.
        """
        self.knows_stored = True
        if self.tokens is not None:
            self.tokens.use_stored(stored, changed)
        if self.authorizer is not None:
            self.authorizer.use_grants(stored.by_client)

    def _server_context(self) -> ssl.SSLContext | None:
        config = self._config
        return server_ssl_context(config.tls, accept_no_certificate=config.transition.accept_no_certificate)

    async def share_reloads(self, files: Collection[Path], reload_nats: Callable[[], None]) -> None:
        """Include the embedded NATS server and its TLS files in the reloads. Call this before `run`."""
        await trio.to_thread.run_sync(self._certificate_files.add, files)
        self._reload_nats = reload_nats

    def reload(self) -> None:
        """Request a reload of all files. This also works before `run` and during another reload."""
        self._ask(self._certificate_files, self._access_files)

    def _ask(self, *due: FileChangeWatcher) -> None:
        self._due.update(due)
        self._asked.set()

    async def _ask_at_changes(self, files: FileChangeWatcher) -> None:
        while True:
            await files.wait_changed()
            self._ask(files)

    async def run(self, use_server_tls: UseTls, use_peer_tls: UseTls, find_fault: FindFault) -> None:
        """Reload changed files and end calls that are no longer allowed, until cancelled.

        The first two callbacks receive the new TLS contexts for incoming and outgoing connections.
        """
        async with trio.open_nursery() as nursery:
            if self.authorizer is not None:
                nursery.start_soon(retrying, "audit", self.authorizer.audit.run)
                nursery.start_soon(self.authorizer.end_expired)
            nursery.start_soon(self._ask_at_changes, self._certificate_files)
            nursery.start_soon(self._ask_at_changes, self._access_files)
            while True:
                await self._asked.wait()
                self._asked = trio.Event()
                due = self._due
                self._due = set()
                for files in due:
                    await trio.to_thread.run_sync(files.record_states)
                if not (self._config.tls.enabled or self.authorizer or self._reload_nats):
                    logger.info("SIGHUP: there is nothing to reload")
                if self._config.tls.enabled and self._certificate_files in due:
                    await self._reload_certificates(use_server_tls, use_peer_tls, find_fault)
                if self._reload_nats and self._certificate_files in due and not self.certificates.refusal:
                    self._reload_nats()
                if self.authorizer is not None and self._access_files in due:
                    await self.authorizer.reload()
                if not self._asked.is_set():
                    self._reloaded()

    async def _reload_certificates(
        self, use_server_tls: UseTls, use_peer_tls: UseTls, find_fault: FindFault
    ) -> None:
        tls = self._config.tls
        clustering = self._config.clustering
        try:
            context = await trio.to_thread.run_sync(self._server_context)
            to_peers = await trio.to_thread.run_sync(peer_ssl_context, tls, clustering)
            new = await trio.to_thread.run_sync(self.certificates.read_again)
            assert context is not None and self.server_tls is not None, "TLS is on"
            assert to_peers is not None and self.peer_tls is not None, "TLS is on"
            if (fault := find_fault(context, to_peers)) and not find_fault(self.server_tls, self.peer_tls):
                raise ConfigError(fault)  # noqa: TRY301
        except ConfigError as error:
            self.certificates.refusal = str(error)
            logger.error("reload failed, so the certificate stays as it was: %s", error)  # noqa: TRY400
            return
        self.server_tls, self.peer_tls = context, to_peers
        use_server_tls(context)
        use_peer_tls(to_peers)
        self.certificates.use(new)
        described = new.get("tls.cert", "its validity period is unknown")
        logger.info("new connections get the certificate of %s: %s", tls.cert, described)

    def problems(self) -> Iterable[ServerProblem]:
        refused = {} if self.authorizer is None else dict(self.authorizer.refused)
        if self.certificates.refusal:
            refused["certificate"] = self.certificates.refusal
        for what, reason in refused.items():
            yield ServerProblem(_REFUSED[what], f"the new {what} cannot be used: {reason}")

    def add_metrics(self, metrics: MetricFamilies) -> None:
        text = "When the first certificate of a file expires, seconds since 1970, by the key that names it."
        expiry = metrics.gauge("certificate_expiry_seconds", text)
        for key, certificate in self.certificates.by_key.items():
            expiry.add(certificate.first_ends.timestamp(), key=key)
        text = "When the next client loses its last token, seconds since 1970."
        expiry = metrics.gauge("token_expiry_seconds", text)
        if self.authorizer is not None and (lockout := self.authorizer.next_lockout()) != NEVER:
            expiry.add(lockout)


def _authorization(config: ServerConfig) -> tuple[TokenAuthenticator | None, RpcAuthorizer | None]:
    tls = config.tls
    if not tls.client_authz_enabled:
        return None, None
    allowed = logging.INFO if tls.client_authz_audit_allowed == "info" else logging.DEBUG
    file = tls.client_authz_tokens
    try:
        tokens = None if file is None else TokenAuthenticator(file)
        return tokens, RpcAuthorizer(
            tls.client_authz_model,
            tls.client_authz_policy,
            audit=AuditLog(allowed, tls.client_authz_audit_max_rate),
            namespace=config.clustering.namespace,
            tokens=tokens,
            has_certificates=tls.enabled and tls.client_auth_enabled,
        )
    except (AuthzFileError, TokenFileError) as error:
        raise ConfigError(f"authorization cannot be switched on: {error}") from None


def _certificate_files(config: ServerConfig) -> list[Path]:
    tls = config.tls
    return _given(tls.cert, tls.key, tls.client_auth_ca, config.clustering.tls_ca) if tls.enabled else []


def _access_files(config: ServerConfig) -> list[Path]:
    tls = config.tls
    files = (tls.client_authz_model, tls.client_authz_policy, tls.client_authz_tokens)
    return _given(*files) if tls.client_authz_enabled else []


def _given(*paths: Path | None) -> list[Path]:
    return [path for path in paths if path is not None]
