"""The jar of the Java library, as a project gets it. The drivers use the library's classes instead."""

import os
import subprocess
import zipfile
from pathlib import Path

import client_builds
import grpc
import pytest
from calls import read_all
from harness import Server
from sdk_drivers import PATIENCE

from liftbridge.admin.setup.authority import CertificateAuthority

pytestmark = pytest.mark.timeout(client_builds.BUILD_SECONDS)


@pytest.fixture(name="jar", scope="module")
def _jar():
    # The example uses OpenTelemetry itself. Any further jar would have come with the library.
    jars = (client_builds.example("java") / "target" / "dependency").iterdir()
    (only,) = (each for each in jars if not each.name.startswith("opentelemetry-"))
    return only


def test_jar_has_no_class_or_service_that_another_jar_could_have(jar):
    with zipfile.ZipFile(jar) as archive:
        files = [name for name in archive.namelist() if not name.endswith("/")]
    shared = [name for name in files if name.endswith(".class") or name.startswith("META-INF/services/")]
    assert {name.removeprefix("META-INF/services/")[:10] for name in shared} == {"liftbridge"}


def test_program_takes_its_settings_from_variables_and_its_handlers_hang_and_close(jar, tmp_path):
    authority = CertificateAuthority.create()
    (tmp_path / "ca.pem").write_text(authority.root_pem)
    (tmp_path / "server.pem").write_text(authority.issue("logs-1", ["127.0.0.1"]))
    config = {
        "base.dir": ".",
        "tls.cert": "server.pem",
        "tls.key": "server.pem",
        "cursors.stream.partitions": 1,
    }
    with Server(tmp_path, config) as server:
        variables = {
            "HOME": str(tmp_path),
            "LIFTBRIDGE_CLIENT_SERVER": f"{server.address}, {server.address}",
            "LIFTBRIDGE_CLIENT_TLS_CA": "~/ca.pem",
            "LIFTBRIDGE_CLIENT_TLS_CERT": "~/server.pem",  # which also has the key
        }
        options = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", jar]
        command = ["java", *options, Path(__file__).with_name("java_project") / "Main.java"]
        done = subprocess.run(
            command, env=os.environ | variables, capture_output=True, text=True, timeout=PATIENCE
        )
        assert done.returncode == 0, done.stderr
        assert "billing, offset 0 of orders/0: the handler has not returned within 1s" in done.stdout
        api = server.api(grpc.ssl_channel_credentials(authority.root_pem.encode()))
        assert [(each.key, each.value) for each in read_all(api, "invoices", 0)] == [(b"", b"tea")] * 1000
