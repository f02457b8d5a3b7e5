"""One of the first starts with which `make chaos` begins each round."""

from __future__ import annotations

import random

import pytest

from chaos.first_starts import start_seeds


@pytest.mark.exhaustive
def test_seeds_that_start_at_random_times_form_one_cluster(tmp_path):
    assert start_seeds(tmp_path, random.Random("1 1")) == []
