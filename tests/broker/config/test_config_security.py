"""Security that is configured applies, or the configuration is refused."""

import pytest

from liftbridge.broker.config import ConfigError, load

TLS = "tls: {key: k, cert: c}\n"
AUTHZ = "tls.client.authz: {enabled: true, model: m, policy: p, tokens: t}\n"


@pytest.fixture
def load_text(tmp_path):
    def load_text(text):
        (tmp_path / "liftbridge.yaml").write_text(text)
        return load(str(tmp_path / "liftbridge.yaml"), {}, {})

    return load_text


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("tls.client.authz.tokens: t", "tokens is set without tls.client.authz.enabled"),
        ("tls.client.authz.policy: p", "policy is set without tls.client.authz.enabled"),
        ("tls.client.authz.model: m\ntls.client.authz.enabled:", "model is set without"),
        (AUTHZ + "tls.client.authz.groups.enabled: false", "always covers consumer groups"),
        (TLS + "tls.client.auth.ca: ca", "set without tls.client.auth.enabled"),
        (TLS + "tls.client.auth.enabled: true", "needs tls.client.auth.ca"),
        ("clustering.tls.ca: ca", "set without tls.cert"),
        ("clustering.secret: #correct-horse-battery", "clustering.secret has no value"),
        ("nats.user: u\nnats.password: #horse", "nats.password has no value"),
        (AUTHZ + "clustering.raft.bootstrap.peers: [a, b]", "a cluster needs clustering.secret"),
        ("nats.tls.handshake.first: true", "nothing turns on TLS for NATS"),
        ("nats.embedded: {listen: ':4222', config: n}", "are both set"),
        (AUTHZ + "nats.embedded: true\nnats.embedded.listen: ':4222'", "without the login"),
    ],
)
def test_setting_that_would_protect_nothing_is_refused(load_text, text, message):
    with pytest.raises(ConfigError, match=message):
        load_text(text)


@pytest.mark.parametrize(
    "text",
    [
        "tls.client.authz: {enabled: false, model: m, policy: p, tokens: t}",
        TLS + "tls.client.auth: {enabled: false, ca: ca}",
        "nats.user:\nnats.password:",
        AUTHZ + "tls.client.authz.groups.enabled: true\nclustering.secret: 0123456789abcdef",
        "nats.embedded: true\nnats.embedded.listen: ':4222'",
    ],
)
def test_choice_that_is_made_by_name_is_accepted(load_text, text):
    assert not load_text(text).admits_no_servers


def test_server_with_authorization_and_no_secret_stays_alone(load_text):
    assert load_text(AUTHZ).admits_no_servers


def test_cluster_host_for_other_machines_needs_an_address_to_listen_on(load_text):
    with pytest.raises(ConfigError, match="listens only on loopback; set listen"):
        load_text("clustering.host: 10.0.0.5")
    assert load_text("clustering.host: localhost").bind_address[0] == "127.0.0.1"
    assert load_text("clustering.host: 10.0.0.5\nhost: 10.0.0.6").bind_address[0] == "10.0.0.6"
    assert load_text("clustering.host: 10.0.0.5\nlisten: 127.0.0.1:1").bind_address == ("127.0.0.1", 1)
    in_the_image = {"LIFTBRIDGE_DEFAULT_HOST": "::", "LIFTBRIDGE_CLUSTERING_HOST": "10.0.0.5"}
    assert load(None, {}, in_the_image).bind_address[0] == "::"
