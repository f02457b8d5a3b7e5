"""The property of the fuzz target `roundtrip`, over seeded random inputs."""

from __future__ import annotations

import random

import pytest
from fuzz_targets.roundtrip import WAYS
from fuzz_targets.script import Script

INPUTS = 600


@pytest.mark.parametrize("way", WAYS)
def test_protobuf_reads_back_what_was_accepted(way):
    rng = random.Random(way)
    stored = [each for _ in range(INPUTS) for each in WAYS[way](Script(rng.randbytes(300)))]
    assert sum(bool(headers) for _, _, headers in stored) > INPUTS // 20, "too few inputs reach the log"
