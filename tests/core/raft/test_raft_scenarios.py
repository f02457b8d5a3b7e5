"""Every scenario runs as its file says."""

from __future__ import annotations

import pytest
from scenario import FOLDER, run

FILES = sorted(FOLDER.glob("*.txt"))


@pytest.mark.parametrize("path", FILES, ids=[path.stem for path in FILES])
def test_scenario_output_equals_its_file(path):
    text = path.read_text()
    assert run(text) == text


def test_scenario_files_are_found():
    assert len(FILES) >= 16
