"""The texts for the trend of free space."""

import pytest

from liftbridge.admin.disk_space import fills_soon, full_in_text, trend_text
from liftbridge.client import DiskSpace


@pytest.mark.parametrize(
    ("trend", "period", "left", "expected"),
    [
        (None, 0, None, ("not known yet", None, False)),
        (None, 0, 0, ("not known yet", "now", False)),
        (0.0, 172_800, None, ("steady over 2 days", None, False)),
        (1024.0, 3600, None, ("+3.5MiB/h over 60 minutes", None, False)),
        (-(2.0**20), 600, 9000, ("-3.5GiB/h over 10 minutes", "in 2 hours", True)),
        (-1024.0, 7200, 300_000, ("-3.5MiB/h over 2 hours", "in 3 days", False)),
        (-1.0, 7200, 10**10, ("-3.5KiB/h over 2 hours", "in over a year", False)),
    ],
)
def test_trend_names_its_period_and_the_time_left(trend, period, left, expected):
    disk = DiskSpace(10**10, 10**11, 10**9, trend, period, left)
    assert (trend_text(disk), full_in_text(disk), fills_soon(disk)) == expected
