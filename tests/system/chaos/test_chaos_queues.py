"""The checks of the queue workload accept what the queue may do, and find each violation."""

from types import SimpleNamespace

import pytest

from chaos.jobs import check_jobs
from chaos.queue_worker import CONFIRMED, FINISHED, MAX_DELIVER, REQUESTED

GOOD, BAD = b"a", b"b-fails"
DONE = [(REQUESTED, 1, GOOD), (FINISHED, 3, GOOD), (CONFIRMED, 4, GOOD)]


def letter(job, deliveries=MAX_DELIVER):
    return SimpleNamespace(value=job, headers={"Liftbridge-Dead-Deliveries": b"%d" % deliveries})


@pytest.mark.parametrize(
    ("events", "letters", "found"),
    [
        (DONE, [letter(BAD)], []),
        # A frozen worker finishes its delivery after another worker's confirmation.
        ([*DONE, (REQUESTED, 2, GOOD), (FINISHED, 8, GOOD), (CONFIRMED, 9, GOOD)], [letter(BAD)], []),
        # Every worker of the good job died.
        ([], [letter(BAD), letter(GOOD)], []),
        (DONE[:1], [letter(BAD)], ["job b'a' was not done"]),
        ([(REQUESTED, 5, GOOD), *DONE], [letter(BAD)], ["job b'a' was delivered after its confirmation"]),
        (DONE, [letter(BAD), letter(GOOD, 2)], ["good job b'a' is dead after 2 deliveries"]),
        (DONE, [], ["job b'b-fails' has no dead letter"]),
        (DONE, [letter(BAD), letter(BAD)], ["job b'b-fails' has 2 dead letters"]),
    ],
)
def test_only_violations_are_found(events, letters, found):
    assert check_jobs([GOOD, BAD], events, letters) == found
