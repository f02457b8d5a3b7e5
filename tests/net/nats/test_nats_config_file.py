"""The addresses in a configuration file of nats-server."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from liftbridge.net.nats.config_file import read_listeners


@pytest.mark.parametrize(
    ("text", "host", "blocks"),
    [
        ("port: 4222", None, {}),
        ("listen: 4222", None, {}),
        ("# host: 0.0.0.0\n// listen: 0.0.0.0:1\nserver_name: 'host: x'", None, {}),
        ("listen: 10.0.0.1:4222 # ours", "10.0.0.1", {}),
        ('listen = ":4222"', "0.0.0.0", {}),
        ("listen [::1]:4222", "::1", {}),
        ('{"Host": "h", "cluster": {"port": 1}}', "h", {"cluster": None}),
        ("A: 10.0.0.1\nnet: $A; cluster { host: $A, port: 1 }", "10.0.0.1", {"cluster": "10.0.0.1"}),
        ("PORT: 6222\ncluster { listen: $PORT }", None, {"cluster": None}),
        ("cluster {\n routes = [\n nats://u:p@a:1\n nats://b:2 ]\n listen: c:3 }", None, {"cluster": "c"}),
        ("leafnodes { remotes: [{url: 'nats://a:1', port: 1}] }\nhost: h", "h", {}),
        ("websocket { port: 1, tls { host: x } }\nmqtt: { port: 0 }", None, {"websocket": None}),
    ],
)
def test_hosts_are_found(tmp_path, text, host, blocks):
    (tmp_path / "nats.conf").write_text(text)
    found = read_listeners(tmp_path / "nats.conf")
    assert (found.host, found.blocks) == (host, blocks)


def test_included_files_and_the_environment_count(tmp_path, monkeypatch):
    monkeypatch.setenv("ROUTES_AT", "10.0.0.1:6222")
    (tmp_path / "more").mkdir()
    (tmp_path / "more" / "routes.conf").write_text("listen: $ROUTES_AT")
    (tmp_path / "nats.conf").write_text("cluster { include ./more/routes.conf }\ninclude 'nats.conf'\n")
    assert read_listeners(tmp_path / "nats.conf").blocks == {"cluster": "10.0.0.1"}


def test_tls_files_and_the_modes_of_included_files_are_found(tmp_path):
    main, users = tmp_path / "nats.conf", tmp_path / "users.conf"
    main.write_text("K: b.key\ntls { certs: [{cert_file: 'a.pem', key_file: $K}] }\ninclude users.conf")
    users.write_text("cluster { tls { CA_FILE = /c.pem } }")
    main.chmod(0o640)
    for mode, is_private in ((0o600, True), (0o644, False)):
        users.chmod(mode)
        found = read_listeners(main)
        assert (set(map(str, found.tls_files)), found.is_private) == (
            {"a.pem", "b.key", "/c.pem"},
            is_private,
        )


@given(st.text("{}[]:=\"'$#,; \n\\ab", max_size=200))
def test_invalid_text_names_no_address(tmp_path_factory, text):
    path = tmp_path_factory.getbasetemp() / "invalid-nats.conf"
    path.write_text(text)
    assert read_listeners(path).host is None
