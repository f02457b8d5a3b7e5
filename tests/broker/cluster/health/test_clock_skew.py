"""The comparison of the servers' clocks."""

import pytest
import trio
from routers import Routers

from liftbridge.broker.cluster.health.clock_skew import ClockSkewMonitor


def servers(ahead: dict[str, float], delay: float = 0) -> dict[str, ClockSkewMonitor]:
    """Servers whose clocks are so many seconds ahead. One more, `old`, does not know the request."""

    routers = Routers(*ahead, "old")
    routers.faults = dict.fromkeys(ahead, lambda: trio.sleep(delay))
    return {
        name: ClockSkewMonitor(
            routers[name],
            lambda name=name: round((trio.current_time() + ahead[name]) * 1e9),
        )
        for name in ahead
    }


@pytest.mark.parametrize(
    ("ahead", "reports"),
    [
        ({"a": 0}, {}),
        ({"a": 0, "b": 1, "c": -2}, {}),
        ({"a": 0, "b": 0, "c": 3 * 86400}, {"c": "3 days, 0:00:00 ahead of that of a, b"}),
        ({"a": 0, "b": -60}, {"a": "0:01:00 ahead of that of b", "b": "0:01:00 behind that of a"}),
    ],
)
async def test_server_that_differs_from_most_others_reports_it(ahead, reports, autojump_clock):
    for name, server in servers(ahead).items():
        await server.check()
        assert reports[name] in server.problem.reason if name in reports else server.problem is None


async def test_round_trip_is_not_taken_for_skew(autojump_clock):
    server = servers({"a": 0, "b": 4.5}, delay=1.5)["a"]
    await server.check()
    assert server.problem is None


async def test_skew_is_logged_once_and_ends(autojump_clock, caplog):
    ahead = {"a": 60, "b": 0}
    server = servers(ahead)["a"]
    await server.check()
    await server.check()
    assert [each.levelname for each in caplog.records] == ["WARNING"]
    ahead["a"] = 0
    await server.check()
    assert server.problem is None
