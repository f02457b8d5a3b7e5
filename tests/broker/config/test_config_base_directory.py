"""`base.dir` makes the paths of a configuration file independent of the working directory."""

from pathlib import Path

import pytest

from liftbridge.broker.config import ConfigError, load

PATHS = "data.dir: data\ntls: {cert: /server.pem, key: ~/server.key}\n"


def loaded(folder, text, flags=None, environ=None):
    (folder / "server.yaml").write_text(text)
    return load(str(folder / "server.yaml"), flags or {}, environ or {})


def test_only_relative_paths_of_the_file_change(tmp_path):
    (tmp_path / "secret").write_text("a secret of a cluster\n")
    text = f"base.dir: .\nclustering.secret.file: secret\n{PATHS}"
    config = loaded(tmp_path, text, environ={"LIFTBRIDGE_CLUSTERING_TLS_CA": "ca.pem"})
    assert (config.base_dir, config.data_dir) == (tmp_path, tmp_path / "data")
    assert config.clustering.secret == "a secret of a cluster"
    assert (config.tls.cert, config.tls.key) == (Path("/server.pem"), Path.home() / "server.key")
    assert config.clustering.tls_ca == Path("ca.pem")


def test_without_the_key_paths_are_relative_to_the_working_directory(tmp_path):
    assert loaded(tmp_path, PATHS).data_dir == Path("data")


@pytest.mark.parametrize(
    ("text", "environ", "said"),
    [
        ("base.dir: missing", {}, "is not a directory"),
        ("base.dir: .", {"LIFTBRIDGE_BASE_DIR": "missing"}, "LIFTBRIDGE_BASE_DIR.* is not a directory"),
        ("base.dir: .\ndata.dir: '\"data\"'", {}, "would be a part of the value"),
    ],
)
def test_mistakes_are_refused(tmp_path, text, environ, said):
    with pytest.raises(ConfigError, match=said):
        loaded(tmp_path, text, environ=environ)
