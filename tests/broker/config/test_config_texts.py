"""Values as people write them into files, env files and flags."""

import unicodedata
from dataclasses import fields
from pathlib import Path

import pytest

from liftbridge.broker.config import ConfigError, ServerConfig, load
from liftbridge.broker.config.mirror_sources import read_sources
from liftbridge.broker.config.secret_files import SECRETS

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


TEXT = "# für die Küche\n\ndata.dir: /srv/Zürich\nport: 9393\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_file_may_have_a_byte_order_mark_and_any_line_ends(tmp_path, encoding, end):
    (tmp_path / "lift.yaml").write_bytes(TEXT.replace("\n", end).encode(encoding))
    config = load(str(tmp_path / "lift.yaml"), {}, {})
    assert (config.data_dir, config.port) == (Path("/srv/Zürich"), 9393)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "windows-1252"])
def test_file_in_another_encoding_is_refused(tmp_path, encoding):
    (tmp_path / "lift.yaml").write_text(TEXT, encoding)
    with pytest.raises(ConfigError, match=r"lift.yaml: .*; save the file as UTF-8"):
        load(str(tmp_path / "lift.yaml"), {}, {})
    (tmp_path / "secret").write_text(f"Küche {SECRET}", encoding)
    with pytest.raises(ConfigError, match=r"clustering.secret.file: .*secret: .*save the file as UTF-8"):
        loaded(tmp_path, CLUSTERING_SECRET_FILE=str(tmp_path / "secret"))


@pytest.mark.parametrize("quotes", ['""', "''", "\u201c\u201d", "\u201e\u201c"])
@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("DATA_DIR", "/srv/logs"),
        ("PORT", "9393"),
        ("HOST", "logs"),
        ("NATS_SERVERS", "a:1"),
        ("NATS_USER", "a"),
    ],
)
def test_value_in_quotes_is_refused(tmp_path, quotes, name, value):
    with pytest.raises(ConfigError, match=rf"LIFTBRIDGE_{name}\) begins with a quote"):
        loaded(tmp_path, **{name: quotes[0] + value + quotes[1]})


@pytest.mark.parametrize("value", ["\u200b/srv/logs", "/srv/logs\ufeff"])
def test_value_with_an_invisible_character_is_refused(tmp_path, value):
    with pytest.raises(ConfigError, match=r"data.dir .* an invisible character"):
        loaded(tmp_path, DATA_DIR=value)


@pytest.mark.parametrize("value", [f'"{SECRET}"', "${OUR_CLUSTER_SECRET}", f"{SECRET}\u200b"])
def test_secret_stays_as_it_is_with_a_warning(tmp_path, value):
    """Other servers of the cluster may have the same text."""
    config = loaded(tmp_path, CLUSTERING_SECRET=value)
    assert config.clustering.secret == value
    (said,) = config.warnings
    assert said.startswith("clustering.secret (") and value not in said


@pytest.mark.parametrize("key", ["clustering.namespace", "clustering.server.id"])
def test_names_of_servers_and_clusters_stay_as_they_are_with_a_warning(tmp_path, key):
    config = loaded(tmp_path, **{key.upper().replace(".", "_"): '"a"'})
    assert '"a"' in (config.clustering.server_id, config.clustering.namespace)
    (said,) = config.warnings
    assert said.startswith(key) and "begins with a quote" in said


def test_variable_in_a_file_is_not_replaced_and_a_warning_tells_it(tmp_path):
    config = loaded(tmp_path, "data.dir: /srv/${OUR_DATA}\n")
    assert config.data_dir == Path("/srv/${OUR_DATA}")
    (said,) = config.warnings
    assert said.startswith("data.dir") and "has the name of a variable" in said


def test_home_directory_is_found(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    (tmp_path / "home/logs").mkdir(parents=True)
    config = loaded(tmp_path, "data.dir: ~/logs\ntls: {cert: ~/cert.pem, key: ~/key.pem}\n")
    assert (config.data_dir, config.tls.cert) == (tmp_path / "home/logs", tmp_path / "home/cert.pem")
    with pytest.raises(ConfigError, match=r"data.dir: .*lift.yaml, line 1\).* write the whole path"):
        loaded(tmp_path, "data.dir: ~nobody-of-this-name/logs\n")


@pytest.mark.parametrize("name", ["~/logs", '"logs"', "'/srv/logs'"])
def test_data_under_the_literal_name_stops_the_server_until_that_path_is_given(tmp_path, monkeypatch, name):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    (tmp_path / name).mkdir(parents=True)
    with pytest.raises(ConfigError, match=f"stored the data in the directory {tmp_path / name};"):
        loaded(tmp_path, DATA_DIR=name)
    assert loaded(tmp_path, DATA_DIR=str(tmp_path / name)).data_dir == tmp_path / name


def test_data_under_another_form_of_an_accent_stops_the_server(tmp_path):
    (tmp_path / "Küche").mkdir()
    decomposed = tmp_path / unicodedata.normalize("NFD", "Küche")
    if decomposed.exists():
        pytest.skip("this file system takes both forms for one name")
    with pytest.raises(ConfigError, match=f"stored the data in the directory {tmp_path}/Küche;"):
        loaded(tmp_path, DATA_DIR=str(decomposed))


def test_home_directory_is_found_for_the_configuration_and_the_sources_of_mirrors(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "lift.yaml").write_text("mirrors.sources.file: ~/etc/sources.yaml\n")
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/sources.yaml").write_text(
        "eu: {servers: [eu:9292], token.file: ~/eu.token, tls.ca: ca.pem}"
    )
    source = read_sources(load("~/lift.yaml", {}, {}).mirrors.sources_file)["eu"]
    assert (source.token_file, source.ca) == (tmp_path / "eu.token", tmp_path / "etc/ca.pem")


def test_host_with_a_port_is_refused(tmp_path):
    for host in ("logs.example.org:9393", "[2001:db8::1]:9393"):
        with pytest.raises(ConfigError, match=r"^host: .*it has a port"):
            loaded(tmp_path, HOST=host)
    for host in ("::1", "2001:db8::1"):
        assert loaded(tmp_path, HOST=host).host == host


@pytest.mark.parametrize("name", ["LIFTBRIDGE_ENCRYPTION_KEY", "LIFTBRIDGE_CLUSTERING_SECRET"])
@pytest.mark.parametrize("form", ["${%s}", "$(%s)"])
def test_secret_that_is_the_name_of_a_variable_gets_a_warning(name, form):
    (said,) = load(None, {}, {name: form % ("X" * 29)}).warnings
    assert "has the name of a variable" in said
