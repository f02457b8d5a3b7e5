"""The console chooses its advice by the reason of an error, whatever the text says."""

import pytest

from liftbridge import client as lc
from liftbridge.console.responses import to_api_error


@pytest.mark.parametrize(
    ("kind", "reason", "status", "advice"),
    [
        (lc.RpcError, lc.Reason.NO_CONTROLLER, 409, "majority"),
        (lc.NotFoundError, lc.Reason.PARTITION_NOT_FOUND, 404, "lists its partitions"),
        (lc.NotFoundError, lc.Reason.STREAM_NOT_FOUND, 404, "deleted"),
        (lc.UnavailableError, lc.Reason.NO_LEADER, 503, "replicas"),
        (lc.UnknownOutcomeError, lc.Reason.NO_LEADER, 504, "before you send the message again"),
    ],
)
def test_advice_follows_the_reason(kind, reason, status, advice):
    found = to_api_error(kind.of(reason, "nonsense"))
    assert (found.status, str(found)) == (status, "nonsense")
    assert advice in found.advice
