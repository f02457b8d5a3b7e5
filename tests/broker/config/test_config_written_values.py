"""Values as people write them into files, env files and flags."""

from dataclasses import fields
from pathlib import Path

import pytest

from liftbridge.broker.config import ConfigError, ServerConfig, load
from liftbridge.broker.config.mirror_sources import read_sources
from liftbridge.broker.config.written_values import EXACT, SECRETS, suspicions

SECRET = "correct horse battery"


def loaded(tmp_path, text="", **environ):
    (tmp_path / "lift.yaml").write_text(text)
    return load(
        str(tmp_path / "lift.yaml"), {}, {f"LIFTBRIDGE_{key}": value for key, value in environ.items()}
    )


def kinds(section, prefix=""):
    """Yield each key with its kind."""
    for field in fields(section):
        key = prefix + field.name.replace("_", ".")
        if "kind" in field.metadata:
            yield key, field.metadata["kind"]
        elif hasattr(field.default_factory, "__dataclass_fields__"):
            yield from kinds(field.default_factory, f"{key}.")


def test_every_secret_is_known_here():
    found = list(kinds(ServerConfig))
    assert {key for key, kind in found if kind.hide("x") == "(hidden)"} == SECRETS


@pytest.mark.parametrize("quotes", ['""', "''", "\u201c\u201d", "\u201e\u201c"])
def test_quotes_around_a_value_are_removed(tmp_path, quotes):
    def quoted(value):
        return quotes[0] + value + quotes[1]

    config = loaded(
        tmp_path,
        DATA_DIR=quoted("/srv/logs"),
        PORT=quoted("9393"),
        HOST=quoted("logs.example.org"),
        NATS_SERVERS=quoted("nats://a:1,nats://b:2"),
        STREAMS_RETENTION_MAX_AGE=quoted("7d"),
    )
    assert (config.data_dir, config.host, config.port) == (Path("/srv/logs"), "logs.example.org", 9393)
    assert config.nats.servers == ("nats://a:1", "nats://b:2")
    assert not list(suspicions(config, {}))


@pytest.mark.parametrize("value", [f'"{SECRET}"', "${OUR_CLUSTER_SECRET}", f"{SECRET}\u200b"])
def test_secret_stays_as_it_is_with_a_warning(tmp_path, value):
    """Other servers of the cluster may have the same text."""
    config = loaded(tmp_path, CLUSTERING_SECRET=value)
    assert config.clustering.secret == value
    (said,) = suspicions(config, {})
    assert said.startswith("clustering.secret has ") and value not in said


@pytest.mark.parametrize("key", sorted(EXACT - SECRETS))
def test_names_of_servers_and_clusters_stay_as_they_are_with_a_warning(tmp_path, key):
    config = loaded(tmp_path, **{key.upper().replace(".", "_"): '"a"'})
    assert '"a"' in (config.clustering.server_id, config.clustering.namespace)
    (said,) = suspicions(config, {})
    assert said.startswith(f"{key} has quotes")


def test_variable_in_a_file_is_not_replaced_and_a_warning_tells_it(tmp_path):
    config = loaded(tmp_path, "data.dir: /srv/${OUR_DATA}\n")
    assert config.data_dir == Path("/srv/${OUR_DATA}")
    (said,) = suspicions(config, {"LIFTBRIDGE_ENCRYPTION_KEY": "a" * 16})
    assert said.startswith("data.dir has the name of a variable")


def test_home_directory_is_found_unless_there_is_data_from_before(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    config = loaded(tmp_path, "data.dir: ~/logs\ntls: {cert: ~/cert.pem, key: ~/key.pem}\n")
    assert (config.data_dir, config.tls.cert) == (tmp_path / "home/logs", tmp_path / "home/cert.pem")
    assert not list(suspicions(config, {}))
    (tmp_path / "~" / "logs").mkdir(parents=True)
    config = loaded(tmp_path, "data.dir: ~/logs\n")
    assert config.data_dir.absolute() == tmp_path / "~/logs"
    (said,) = suspicions(config, {})
    assert f"the data is in {tmp_path}/~/logs" in said
    with pytest.raises(ConfigError, match=r"data.dir: .*lift.yaml, line 1\).* write the whole path"):
        loaded(tmp_path, "data.dir: ~nobody-of-this-name/logs\n")


def test_home_directory_is_found_for_the_configuration_and_the_sources_of_mirrors(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "lift.yaml").write_text("mirrors.sources.file: ~/etc/sources.yaml\n")
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/sources.yaml").write_text(
        "eu: {servers: [eu:9292], token.file: ~/eu.token, tls.ca: ca.pem}"
    )
    source = read_sources(load("~/lift.yaml", {}, {}).mirrors.sources_file)["eu"]
    assert (source.token_file, source.ca) == (tmp_path / "eu.token", tmp_path / "etc/ca.pem")


def test_port_in_host_is_the_port_that_clients_get(tmp_path):
    for host, name in (("logs.example.org", "logs.example.org"), ("'[2001:db8::1]", "2001:db8::1")):
        end = "'" if host.startswith("'") else ""
        config = loaded(tmp_path, f"host: {host}:9393{end}\n")
        assert (config.host, config.port) == (name, 9393)
        assert loaded(tmp_path, f"host: {host}:9393{end}\nport: 9393\n").port == 9393
    assert loaded(tmp_path, "host: '::1'\n").host == "::1"


def test_port_counts_if_host_has_another_one(tmp_path):
    config = loaded(tmp_path, "host: logs.example.org:9393\nport: 9292\n")
    assert (config.host, config.port) == ("logs.example.org", 9292)
    (said,) = config.warnings
    assert "has another port than port: 9292" in said
    assert "line 2" in said
