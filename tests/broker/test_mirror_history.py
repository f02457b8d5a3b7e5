"""When a mirror may continue with what its source has."""

from __future__ import annotations

import pytest

from liftbridge.broker.mirrors.history import LogDivergenceCheck, SourceDivergedError
from liftbridge.proto import api_pb2


def message(offset, value=b"a"):
    return api_pb2.Message(offset=offset, timestamp=offset + 1, value=value)


@pytest.mark.parametrize("doubtful", [False, True])
def test_the_same_last_message_confirms_the_history(doubtful):
    history = LogDivergenceCheck(message(9), 10, doubtful=doubtful)
    history.check_end(12)
    history.check_gap(9)
    assert not history.confirmed
    history.check_messages([message(9), message(10)])
    assert history.confirmed


@pytest.mark.parametrize("first", [message(9, b"other"), message(7)])
def test_another_message_at_an_offset_of_the_mirror_is_a_divergence(first):
    with pytest.raises(SourceDivergedError, match=f"offset {first.offset}"):
        LogDivergenceCheck(message(9), 10, doubtful=False).check_messages([first])


WITHOUT_ANCHOR = {
    "compacted in the source": (message(9), lambda history: history.check_messages([message(11)])),
    "purged in the source": (message(9), lambda history: history.check_gap(10)),
    "purged in the mirror": (None, lambda history: history.check_messages([message(10)])),
    "erased in the mirror": (message(8), lambda history: history.check_messages([message(8)])),
}


@pytest.mark.parametrize(("anchor", "arrive"), WITHOUT_ANCHOR.values(), ids=WITHOUT_ANCHOR)
def test_without_the_last_message_only_an_unclean_election_stops_the_mirror(anchor, arrive):
    def compare(history):
        history.check_end(12)
        arrive(history)
        return history.confirmed

    assert compare(LogDivergenceCheck(anchor, 10, doubtful=False))
    with pytest.raises(SourceDivergedError, match="no message is left"):
        compare(LogDivergenceCheck(anchor, 10, doubtful=True))


def test_a_shorter_source_is_proof_only_after_an_unclean_election():
    LogDivergenceCheck(message(9), 10, doubtful=False).check_end(7)
    LogDivergenceCheck(None, 0, doubtful=True).check_end(7)
    with pytest.raises(SourceDivergedError, match="7 to 9"):
        LogDivergenceCheck(message(9), 10, doubtful=True).check_end(7)
