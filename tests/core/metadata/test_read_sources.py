"""From which followers a server reads in place of the leader."""

from dataclasses import replace

import pytest
from controller_cases import Controlled

from liftbridge.core.metadata.broker_operations import Impairment
from liftbridge.core.metadata.brokers import BrokerState
from liftbridge.core.metadata.read_sources import preferred_followers
from liftbridge.protocol.feature_levels import FeatureLevel


def preferred(zones, reader, source=None, *, isr="abc", **of_b):
    """The replicas are on a, b and c, and a leads. `zones` has a letter or a space for each of a to d."""
    cluster = Controlled("abcd")
    partition = cluster.partition._replace(leader="a", replicas=tuple("abc"), isr=tuple(isr))
    brokers = {
        name: replace(cluster.state.brokers[name], zone=zone.strip(), feature_level=FeatureLevel.CURRENT)
        for name, zone in zip("abcd", zones, strict=True)
    }
    brokers["b"] = replace(brokers["b"], **of_b)
    return "".join(preferred_followers(partition, brokers, reader, source))


@pytest.mark.parametrize(
    ("zones", "reader", "source", "followers"),
    [
        ("xyzy", "d", None, "b"),
        ("xyyy", "d", None, "bc"),
        ("xyyy", "d", "c", ""),
        ("xyyy", "c", None, "cb"),
        ("xyyy", "c", "b", "c"),
        ("yyzy", "d", None, ""),
        ("yyzy", "b", None, "b"),
        ("yyzy", "a", None, ""),
        ("x   ", "d", None, ""),
        ("    ", "c", None, "c"),
    ],
)
def test_own_replica_comes_before_the_zone_and_that_before_the_leader(zones, reader, source, followers):
    assert preferred(zones, reader, source) == followers


@pytest.mark.parametrize(
    "flaw",
    [
        {"isr": "ac"},
        {"impairment": Impairment.SLOW_DISK},
        {"state": BrokerState.DRAINING},
    ],
)
def test_follower_that_is_unfit_is_not_asked(flaw):
    assert preferred("xyyy", "d", **flaw) == "c"
