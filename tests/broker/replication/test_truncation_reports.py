"""The report of a truncation ends by itself. tests/virtual/test_virtual_truncations.py has whole clusters."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from liftbridge.broker.replication.truncations import SHOWN_SECONDS, TruncationReporter
from liftbridge.core.metadata.model import DurabilitySettings, StreamSettings
from liftbridge.core.replication.follower import ResetLogAction, TruncateLogAction
from liftbridge.core.replication.verdict import TruncationLoss


def replica(kept, cut=lambda offset: offset):
    truncation = SimpleNamespace(set_aside=lambda _: kept, truncate=cut, begin_at=cut)
    log = SimpleNamespace(next_offset=9, last_epoch=3, truncation=truncation)
    metadata = SimpleNamespace(leader_epoch=5, unclean_epoch=0)
    stream = SimpleNamespace(settings=StreamSettings(durability="standard"), guarantees=DurabilitySettings())
    return SimpleNamespace(log=log, metadata=metadata, stream=stream, last_transfer=(0, 0))


async def test_loss_is_shown_for_a_limited_time(mock_clock):
    reporter = TruncationReporter()
    await reporter.truncate(replica(Path("kept")), "s2", TruncateLogAction(6, TruncationLoss(tail=3)))
    mock_clock.jump(SHOWN_SECONDS - 1)
    assert len([*reporter.problems()]) == 1
    mock_clock.jump(2)
    assert not [*reporter.problems()]


async def test_log_that_retention_has_overtaken_loses_nothing():
    reporter = TruncationReporter()
    await reporter.truncate(replica(None), "s2", ResetLogAction(20))
    assert not [*reporter.problems()]


async def test_truncation_that_fails_halfway_is_reported():
    def fail(_):
        raise OSError("the disk has failed")

    reporter = TruncationReporter()
    with pytest.raises(OSError, match="the disk has failed"):
        await reporter.truncate(replica(Path("kept"), fail), "s2", TruncateLogAction(6, TruncationLoss(1, 2)))
    (problem,) = reporter.problems()
    assert "has lost 3 messages from offset 6 on" in problem.reason
