"""One server for the tests that only need names of their own."""

import os

import pytest
from cli_support import CONFIG, RUNNER


@pytest.fixture(scope="module", autouse=True)
def _new_runner():
    """Keep the commands of a file independent of the files that a worker has run before it."""
    yield
    RUNNER.close()


@pytest.fixture(scope="module")
def shared(tmp_path_factory, deployment):
    """A server with cursors and the activity stream."""
    with deployment(tmp_path_factory.mktemp("shared"), CONFIG) as running:
        yield running


@pytest.fixture(scope="module")
def stubs(shared):
    """grpcio stubs for the server, to check results independently of the client that commands use."""
    return shared.api()


@pytest.fixture(scope="package")
def s3_running():
    from s3_server import S3

    with S3() as running:
        yield running


@pytest.fixture(scope="module")
def one_authority(tmp_path_factory):
    """A file of trusted certificates. obstore needs one, and loads that of the system slowly."""
    import trustme

    file = str(tmp_path_factory.mktemp("authority") / "ca.pem")
    trustme.CA().cert_pem.write_to_path(file)
    return file


@pytest.fixture
def s3(s3_running, one_authority, monkeypatch):
    """An S3 server, which is the only object storage that this process and its commands know."""
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    for name, text in s3_running.variables.items():
        monkeypatch.setenv(name, text)
    monkeypatch.setenv("SSL_CERT_FILE", one_authority)
    monkeypatch.setenv("SSL_CERT_DIR", "")
    s3_running.reset()
    return s3_running
