"""`connect` takes addresses, tokens and environment variables as the command line does."""

import pytest
from granting import granting_server

from liftbridge.client import sync


@pytest.fixture(name="granting", scope="module")
def _granting(tmp_path_factory):
    with granting_server(tmp_path_factory.mktemp("environment")) as running:
        yield running


@pytest.fixture(name="variables")
def _variables(granting, monkeypatch):
    def set_variables(**values):
        for name, value in values.items():
            monkeypatch.setenv(f"LIFTBRIDGE_CLIENT_{name}", str(value))

    address = granting.server.address
    set_variables(SERVER=f"{address}, {address}", TLS_CA=granting.ca, TOKEN_FILE=granting.token_file("admin"))
    return set_variables


def test_variables_apply_only_without_addresses(granting, variables):
    with sync.connect() as client:
        assert client.cluster.status().brokers
    with pytest.raises(sync.UnauthenticatedError):
        sync.connect(granting.server.address, tls=sync.tls_context(ca=granting.ca))
    with pytest.raises(ValueError, match="needs the address"):
        sync.connect([])


def test_token_may_be_the_content_of_its_file_and_overrides_the_variables(granting, variables):
    content = f"\n{granting.token_file('admin').read_text()}\r\n# a comment\n"
    variables(TOKEN="wrong")
    with pytest.raises(sync.UnauthenticatedError):
        sync.connect()
    for token in content, lambda: content:
        sync.connect(token=token).close()


@pytest.mark.parametrize(
    ("invalid", "text"),
    [
        ({"SERVER": "nowhere"}, "LIFTBRIDGE_CLIENT_SERVER"),
        ({"TLS": "perhaps"}, "LIFTBRIDGE_CLIENT_TLS"),
        ({"TOKEN": "'secret'"}, "LIFTBRIDGE_CLIENT_TOKEN: the token begins with a quote"),
        ({"SERVER": "", "CONTEXT": "production"}, "does not read saved contexts"),
    ],
)
def test_invalid_variable_is_refused(variables, invalid, text):
    variables(**invalid)
    with pytest.raises(ValueError, match=text):
        sync.connect()
