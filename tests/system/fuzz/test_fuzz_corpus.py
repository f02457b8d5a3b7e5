"""Every fuzz target over its seeds and the inputs that are kept: the property holds, without a fuzzer.

What a fuzzer has found is in `corpus`, most of it for the coverage it has, and what was a defect once is in
`regressions` (README.md there says what each was).
"""

from __future__ import annotations

import importlib
import re
from pathlib import Path

import kept_inputs
import pytest
from fuzz_targets import NAMES

pytestmark = pytest.mark.usefixtures("unsynced")

REGRESSIONS = Path(__file__).parent / "regressions"
KEPT = 1_200_000  # bytes


@pytest.mark.parametrize("name", NAMES)
def test_seed_inputs_keep_the_property_of_their_target(name):
    target = importlib.import_module(f"fuzz_targets.{name}")
    seeds = list(target.seeds())
    assert seeds
    for seed in seeds:
        assert len(seed) <= target.MAX_LENGTH
        target.run(seed)


@pytest.mark.parametrize("name", NAMES)
def test_uniform_bytes_keep_the_property_of_each_target(name):
    target = importlib.import_module(f"fuzz_targets.{name}")
    for data in (b"", b"\0", bytes(200), b"\xff" * 200, bytes(range(256))):
        target.run(data[: target.MAX_LENGTH])


@pytest.mark.parametrize("name", NAMES)
def test_corpus_inputs_keep_the_property_of_their_target(name):
    target = importlib.import_module(f"fuzz_targets.{name}")
    for kept, data in kept_inputs.read(name):
        try:
            target.run(data)
        except Exception as error:  # noqa: PERF203 (the message names the input)
            raise AssertionError(f"input {kept} of {name} breaks the property") from error


REGRESSED = [path for path in sorted(REGRESSIONS.iterdir()) if path.suffix != ".md"]


@pytest.mark.parametrize("path", REGRESSED, ids=lambda path: path.name)
def test_inputs_of_fixed_defects_keep_the_property(path):
    target = importlib.import_module(f"fuzz_targets.{path.name.partition('-')[0]}")
    target.run(path.read_bytes())


def test_every_regression_is_explained():
    table = (REGRESSIONS / "README.md").read_text(encoding="utf-8")
    named = re.findall(r"^\| `([^`]+)` \|", table, re.MULTILINE)
    assert sorted(named) == sorted(path.name for path in REGRESSED)


def test_corpus_covers_every_target_within_its_size_limit():
    assert sorted(kept_inputs.CORPUS.iterdir()) == sorted(map(kept_inputs.archive, NAMES))
    assert sum(len(data) for name in NAMES for _, data in kept_inputs.read(name)) <= KEPT
