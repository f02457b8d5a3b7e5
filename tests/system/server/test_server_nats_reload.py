"""The embedded NATS server follows renewed certificates, and one that is refused is reported."""

import re
import socket
import ssl
from datetime import datetime

import trustme
from harness import Server, run_command
from ports import free_port
from waiting import TIMEOUT, until

from liftbridge.admin.setup.authority import CertificateAuthority

RELOADED = "NATS server has reloaded"


def shown(port, *, greets=False):
    with socket.create_connection(("127.0.0.1", port), TIMEOUT) as plain:
        while greets and plain.recv(1) not in (b"\n", b""):
            pass
        with ssl._create_unverified_context().wrap_socket(plain) as connection:
            return connection.getpeercert(binary_form=True)


def test_nats_gets_what_the_server_accepts_and_reports_what_it_cannot_use(tmp_path):
    authority = CertificateAuthority.create()
    (tmp_path / "ca.pem").write_text(authority.root_pem)

    def put(name, *, has_key=True):
        text = authority.issue("server", ["127.0.0.1"])
        certificate = re.match(r".*?END CERTIFICATE-----", text, re.DOTALL)[0]
        (tmp_path / "new").write_text(text if has_key else certificate)
        (tmp_path / "new").replace(tmp_path / name)
        return ssl.PEM_cert_to_DER_cert(certificate)

    def status():
        return run_command(
            "cluster", "status", "--server", server.address, "--tls-ca", str(tmp_path / "ca.pem")
        )

    first, _ = put("server.pem"), put("web.pem")
    https, web = free_port(), free_port()
    nats = f"""
        tls {{ cert_file: server.pem, key_file: server.pem }}
        https: "127.0.0.1:{https}"
        websocket {{ listen: "127.0.0.1:{web}", tls {{ cert_file: web.pem, key_file: web.pem }} }}
    """
    config = {"base.dir": ".", "tls.cert": "server.pem", "tls.key": "server.pem"}
    config |= {
        "clustering.tls.ca": "ca.pem",
        "nats.tls.ca": "ca.pem",
        "clustering.secret": "a secret of a cluster",
    }
    with Server(tmp_path, config, nats=nats) as server:
        client = int(re.search(r"port: (\d+)", (tmp_path / "nats.conf").read_text())[1])
        pid = server.nats_pid
        expired = trustme.CA().issue_cert("127.0.0.1", not_after=datetime(2020, 1, 1))
        expired.private_key_and_cert_chain_pem.write_to_path(tmp_path / "server.pem")
        server.wait_log("the certificate stays as it was")
        assert shown(client, greets=True) == first

        put("web.pem", has_key=False)
        second = put("server.pem")
        server.wait_log("Failed to reload")
        until(lambda: "NATS server keeps its old certificates" in status().out)
        assert RELOADED not in server.log

        third = put("web.pem")
        server.wait_log(RELOADED)
        assert (shown(client, greets=True), shown(https), shown(web)) == (second, second, third)
        until(lambda: status().status == 0)
        assert server.nats_pid == pid
