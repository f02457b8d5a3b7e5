"""The configuration reference contains every key with its real type and default."""

import re
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from liftbridge.broker.config import ConfigError, all_keys, load
from liftbridge.broker.config.reference import documented_keys

DOCUMENT = (Path(__file__).parents[3] / "docs" / "reference" / "configuration.md").read_text(encoding="utf-8")
KEYS = [row for _, rows in documented_keys() for row in rows]
ROWS = [(row.key, row.default) for row in KEYS]


def test_every_key_has_one_row() -> None:
    assert sorted(key for key, _ in ROWS) == sorted(all_keys())
    assert all(row.description.endswith(".") and "|" not in row.description for row in KEYS)
    assert sorted(re.findall(r"^\| `([a-z.]+)` \| [a-z:]+ \|", DOCUMENT, re.MULTILINE)) == sorted(all_keys())


@pytest.mark.parametrize(("key", "default"), ROWS)
def test_documented_defaults_are_real(key: str, default: str) -> None:
    plain = load(None, {}, {})
    if default.startswith("`"):
        # To give `streams.compact.tombstone.retention` at all switches deletions on.
        flags = {"streams.compact.tombstones": "false", key: default.strip("`")}
        assert replace(load(None, flags, {}), warnings=()) == plain
    else:
        assert default in ("none", "random")
        name, (section, _, rest) = key.replace(".", "_"), key.partition(".")
        found = (
            vars(plain)[name] if name in vars(plain) else vars(vars(plain)[section])[rest.replace(".", "_")]
        )
        assert found in (None, ())


def test_example_configuration_loads(tmp_path: Path) -> None:
    (example,) = re.findall(r"```yaml\n(.*?)```", DOCUMENT, re.DOTALL)
    assert yaml.safe_load(example)
    path = tmp_path / "example.yaml"
    path.write_text(example)
    config = load(str(path), {}, {})
    assert config.streams.retention_max_age == 72 * 3600 * 10**9
    assert config.warnings == ()


def accepts(key: str, value: str) -> bool:
    """Whether a key takes a value of this kind, though perhaps not this one."""
    try:
        load(None, {}, {"LIFTBRIDGE_" + key.upper().replace(".", "_"): value})
    except ConfigError as error:
        return "is not accepted" not in str(error)
    return True


def test_documented_types_are_real() -> None:
    for key, kind, _, _ in KEYS:
        if kind in ("int", "duration"):
            assert accepts(key, "30s") == (kind == "duration"), key
        if kind == "duration" or ".bytes" in key:
            assert accepts(key, "1GB") == (kind == "int"), key
