"""The checks of competing writers accept a correct history, and notice each kind of violation."""

import pytest

from chaos.chains import NONE, Chains


class Story:
    """Two appends to one key, at the offsets 0 to 1 and 2 to 4."""

    def __init__(self):
        self.chains = Chains()
        self.first = self.chains.sends(b"a", NONE, [10, 10])
        self.rival = self.chains.sends(b"a", NONE, [10])
        self.chains.acks(self.first, 1)
        self.second = self.chains.sends(b"a", 1, [10, 10, 10])
        self.log = [*self.first.records(0), *self.second.records(2)]

    def findings(self):
        return self.chains.check({0: self.log})

    def follow(self, *offsets):
        """A table catches up with the first of these offsets, and then gets the others."""
        table = self.chains.new_table()
        self.chains.delivers(table, self.log[offsets[0]])
        self.chains.catches_up(table)
        for offset in offsets[1:]:
            self.chains.delivers(table, self.log[offset])


def test_correct_history_has_no_findings():
    story = Story()
    story.chains.conflicts(story.rival, 1)
    story.chains.reads_history(b"a", 1, story.log[:2], "reader")
    story.chains.reads_latest(b"b", NONE, None, "reader")
    story.chains.sees_watermark(0, 1, "mirror")
    story.follow(1, 2, 3, 4)
    assert story.findings() == []


VIOLATIONS = {
    "is stored after 4": lambda s: s.log.extend(s.rival.records(5)),
    "is not stored whole and once": lambda s: s.log.pop(),
    "append 0 to a after -1 has 2 values": lambda s: s.log.extend(s.first.records(5)),
    "was acked at 5, and ends at None": lambda s: s.chains.acks(s.rival, 5),
    "was acked at 3, and ends at 4": lambda s: s.chains.acks(s.second, 3),
    "but was refused": lambda s: s.chains.conflicts(s.second, 4),
    "with the offset that it has named": lambda s: s.chains.conflicts(s.rival, NONE),
    "where none of its appends ends": lambda s: s.chains.reads_history(b"a", 1, s.log[:3], "reader"),
    "went back from 1 to -1": lambda s: s.chains.reads_latest(b"a", 1, None, "reader"),
    "was [2, 3, 4], and is": lambda s: s.chains.reads_history(b"a", 1, s.log[2:], "reader"),
    "was read, and is not stored": lambda s: s.chains.reads_latest(b"a", 1, s.rival.records(4)[0], "reader"),
    "had the high watermark 2": lambda s: s.chains.sees_watermark(0, 2, "mirror"),
    "but 1 was committed before": lambda s: s.follow(0),
    "has skipped a change": lambda s: s.follow(1, 4),
    "after offset 4": lambda s: s.follow(4, 4),
    "offsets are missing": lambda s: s.log.pop(0),
}


@pytest.mark.parametrize("finding", VIOLATIONS)
def test_violation_is_noticed(finding):
    story = Story()
    VIOLATIONS[finding](story)
    assert any(finding in each for each in story.findings()), story.findings()
