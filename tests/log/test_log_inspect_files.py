"""What the inspector reports about files that do not fit the others, or cannot be read."""

import errno

import pytest
from log_helpers import numbered, open_log, segments, write_old_note
from repair_helpers import spoil

from liftbridge.log import inspect
from liftbridge.log.inspect import InspectionFinding, LogInspector


def build(directory, per_batch):
    """Write twelve messages, in a segment for each batch."""
    log = open_log(directory, segment_max_bytes=100)
    for first in range(0, 12, per_batch):
        log.writer.append(numbered(first, per_batch))
    log.close()
    return directory


@pytest.fixture
def directory(tmp_path):
    return build(tmp_path / "log", 4)


def findings(directory):
    return [item for item in LogInspector(directory).items() if isinstance(item, InspectionFinding)]


def test_segment_that_starts_inside_the_previous_one_is_an_overlap(directory, tmp_path):
    foreign = segments(build(tmp_path / "other", 3))[1]
    foreign.rename(directory / foreign.name)
    assert ("overlap", directory / foreign.name) in [(each.kind, each.path) for each in findings(directory)]


def test_summary_without_a_segment_is_reported(directory):
    orphan = directory / f"{99:020d}.summary"
    orphan.touch()
    assert [each.path for each in findings(directory)] == [orphan]


def test_start_offset_with_a_wrong_checksum_is_ignored(directory):
    """At a higher offset, the first segments would be leftovers of retention."""
    write_old_note(directory, "start", 0)
    spoil(directory / "start", 8)
    assert findings(directory) == []


def test_unreadable_segment_is_reported_and_the_others_are_inspected(directory, monkeypatch):
    broken, real = segments(directory)[1], inspect.BufferedFile
    opened = []

    def open_file(path, read):
        opened.append(path)
        if path == broken and opened.count(path) > 1:  # its header was still readable
            raise OSError(errno.EIO, "Input/output error")
        return real(path, read)

    monkeypatch.setattr(inspect, "BufferedFile", open_file)
    inspector = LogInspector(directory)
    assert [item.path for item in inspector.items() if isinstance(item, InspectionFinding)] == [broken]
    assert inspector.totals.records == 8
