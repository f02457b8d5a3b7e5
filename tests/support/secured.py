"""A server with TLS, client certificates and a policy, and clients with a name."""

from __future__ import annotations

import os
import socket
import ssl
import subprocess
from datetime import datetime
from pathlib import Path
from typing import Any

import grpc
import trustme
from calls import TIMEOUT
from cryptography import x509
from harness import Server

from liftbridge.admin.token_updates import change_token_file
from liftbridge.broker.authz.rpcs import RPCS
from liftbridge.proto import cluster_pb2
from liftbridge.protocol import token_file as tokens
from liftbridge.protocol.token_file import NEVER

MODEL = """\
[request_definition]
r = sub, obj, act

[policy_definition]
p = sub, obj, act

[policy_effect]
e = some(where (p.eft == allow))

[matchers]
m = r.sub == p.sub && r.obj == p.obj && r.act == p.act
"""


def all_rules(client: str, *resources: str) -> list[str]:
    """The rules of `MODEL` that let a client do everything with these streams, subjects and groups."""
    checks = [check for rpc in RPCS.values() for check in rpc.checks]
    rules = (
        f"p, {client}, {check.resource or resource}, {check.action}"
        for check in checks
        for resource in resources
    )
    of_partitions = (f"p, {client}, {resource}.*, RecordSubject" for resource in resources)
    return list(dict.fromkeys((*rules, *of_partitions)))


class Files:
    """Certificates, model and policy in a directory."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self.ca = trustme.CA()
        self.ca.cert_pem.write_to_path(str(directory / "ca.pem"))
        self.model = directory / "model.conf"
        self.model.write_text(MODEL)
        self.policy = directory / "policy.csv"
        self.tokens = directory / "tokens"
        self.issue_server()

    def issue_server(self, not_after: datetime | None = None) -> int:
        """A new certificate for the server; returns its serial number."""
        pair = self.ca.issue_cert("127.0.0.1", "localhost", not_after=not_after)
        self.put("server.key", pair.private_key_pem.bytes())
        self.put("server.pem", pair.cert_chain_pems[0].bytes())
        return serial_of(pair.cert_chain_pems[0].bytes())

    def put(self, name: str, data: bytes | str) -> None:
        """Replace a file in one step."""
        new = self.directory / f"{name}.new"
        new.write_bytes(data.encode() if isinstance(data, str) else data)
        os.replace(new, self.directory / name)

    def write_policy(self, *rules: str) -> None:
        """Replace the policy; every rule is a line."""
        self.put("policy.csv", "".join(f"{rule}\n" for rule in rules))

    def config(self, *, authz: bool = True, **more: Any) -> dict[str, Any]:
        """What a server needs to use these files."""
        config: dict[str, Any] = {
            "tls.key": str(self.directory / "server.key"),
            "tls.cert": str(self.directory / "server.pem"),
            "tls.client.auth.enabled": True,
            "tls.client.auth.ca": str(self.directory / "ca.pem"),
        }
        if authz:
            config["tls.client.authz.enabled"] = True
            config["tls.client.authz.model"] = str(self.model)
            config["tls.client.authz.policy"] = str(self.policy)
            config["clustering.secret"] = "a secret that only these servers share"
        return config | {key.replace("_", "."): value for key, value in more.items()}

    def credentials(self, name: str | None, server: trustme.CA | None = None) -> grpc.ChannelCredentials:
        """grpcio credentials of a client with a common name; None is one without.

        `server` is the authority of the server's certificate, if it is another one than that of clients.
        """
        pair = self.ca.issue_cert(f"{name or 'nobody'}@example.org", common_name=name)
        return grpc.ssl_channel_credentials(
            (server or self.ca).cert_pem.bytes(),
            pair.private_key_pem.bytes(),
            pair.cert_chain_pems[0].bytes(),
        )

    def anybody(self) -> grpc.ChannelCredentials:
        """grpcio credentials of a client without a certificate."""
        return grpc.ssl_channel_credentials(self.ca.cert_pem.bytes())

    def add_token(self, name: str, expires: float = NEVER) -> str:
        """Add an entry to the file of tokens; returns the token."""
        entry, token = tokens.with_token(name, expires)
        change_token_file(self.tokens, lambda entries: (*entries, entry))
        return token

    def api(self, server: Server, name: str | None) -> Any:
        """Stubs of a client with that common name."""
        return server.api(self.credentials(name))

    def status(self, server: Server, name: str) -> cluster_pb2.StatusResponse:
        """What `cluster status` gets with the certificate of that common name."""
        with grpc.secure_channel(server.address, self.credentials(name)) as channel:
            ask = channel.unary_unary(
                "/liftbridge.cluster.Cluster/Status",
                cluster_pb2.StatusRequest.SerializeToString,
                cluster_pb2.StatusResponse.FromString,
            )
            return ask(cluster_pb2.StatusRequest(), timeout=TIMEOUT)

    def context(self, name: str) -> ssl.SSLContext:
        """A context for raw connections of a client with that common name."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # loading the system's CAs would be slow
        self.ca.configure_trust(context)
        self.ca.issue_cert(f"{name}@example.org", common_name=name).configure_cert(context)
        context.set_alpn_protocols(["h2"])
        return context

    def shown_serial(self, server: Server, name: str) -> int:
        """The serial number of the certificate that a new connection is shown."""
        with socket.create_connection(("127.0.0.1", server.grpc_port), timeout=30) as plain:
            with self.context(name).wrap_socket(plain, server_hostname="localhost") as tls:
                certificate = tls.getpeercert()
                assert certificate is not None
                return int(str(certificate["serialNumber"]), 16)


def locked_pair(directory: Path, phrase: str) -> tuple[Path, Path]:
    """A certificate, and its key with a pass phrase."""
    certificate, key = directory / "me.pem", directory / "me.key"
    command = [
        "openssl",
        "req",
        "-x509",
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:prime256v1",
        "-subj",
        "/CN=me",
        "-passout",
        f"pass:{phrase}",
    ]
    subprocess.run([*command, "-keyout", key, "-out", certificate], check=True, capture_output=True)
    return certificate, key


def serial_of(pem: bytes) -> int:
    """The serial number of a certificate."""
    return x509.load_pem_x509_certificate(pem).serial_number
