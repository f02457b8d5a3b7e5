"""TLS connections, with and without client certificates."""

from __future__ import annotations

import pytest
import trustme
from client_support import both_backends, on_asyncio, on_trio, run
from harness import Server

import liftbridge.client as lc


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """Certificates of a server and a client from one CA, and a second CA."""
    folder = tmp_path_factory.mktemp("certificates")
    authority, stranger = trustme.CA(), trustme.CA()
    authority.cert_pem.write_to_path(folder / "ca.pem")
    stranger.cert_pem.write_to_path(folder / "stranger.pem")
    for name, issuer in (("server", authority), ("client", authority), ("impostor", stranger)):
        certificate = issuer.issue_cert("127.0.0.1" if name == "server" else f"{name}@example.org")
        certificate.private_key_pem.write_to_path(folder / f"{name}.key")
        certificate.cert_chain_pems[0].write_to_path(folder / f"{name}.pem")
    return folder


def tls_server(tmp_path, files, **config):
    return Server(
        tmp_path / "server",
        {"tls.cert": str(files / "server.pem"), "tls.key": str(files / "server.key"), **config},
    )


@both_backends
def test_tls_client_publishes_and_rejects_an_unknown_ca(tmp_path, files, backend):
    async def scenario():
        async with lc.connect(server.address, tls=lc.tls_context(ca=files / "ca.pem")) as client:
            await client.create_stream("s")
            assert (await client.publish("s", b"value")).offset == 0
            async with client.subscribe("s", start="earliest", stop="latest") as messages:
                assert [m.value async for m in messages] == [b"value"]
        with pytest.raises(lc.TlsError, match="certificate verify failed"):
            async with lc.connect(server.address, tls=lc.tls_context(ca=files / "stranger.pem")):
                pass
        with pytest.raises(lc.TlsError, match="the server wants TLS"):
            async with lc.connect(server.address):
                pass

    with tls_server(tmp_path, files) as server:
        run(backend, scenario)


@on_asyncio
def test_certificate_for_another_host_is_refused(tmp_path, files, backend):
    async def scenario():
        # The certificate is trusted, and names the address and not the host.
        address = server.address.replace("127.0.0.1", "localhost")
        with pytest.raises(lc.TlsError, match="certificate is not valid for 'localhost'"):
            async with lc.connect(address, tls=lc.tls_context(ca=files / "ca.pem")):
                pass

    with tls_server(tmp_path, files) as server:
        run(backend, scenario)


@on_trio
def test_mutual_tls_requires_a_client_certificate(tmp_path, files, backend):
    mutual = {"tls.client.auth.enabled": True, "tls.client.auth.ca": str(files / "ca.pem")}

    def context(name):
        return lc.tls_context(
            ca=files / "ca.pem", certificate=files / f"{name}.pem", key=files / f"{name}.key"
        )

    async def scenario():
        async with lc.connect(server.address, tls=context("client")) as client:
            assert (await client.metadata()).brokers
        for refused in (lc.tls_context(ca=files / "ca.pem"), context("impostor")):
            with pytest.raises(lc.TlsError):
                async with lc.connect(server.address, tls=refused):
                    pass

    with tls_server(tmp_path, files, **mutual) as server:
        run(backend, scenario)


def test_key_without_certificate_is_rejected(files):
    with pytest.raises(ValueError, match="certificate"):
        lc.tls_context(key=files / "client.key")
