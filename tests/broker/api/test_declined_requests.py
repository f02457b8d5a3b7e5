"""A server that declines a request for its health is called too old only if its release can lack one."""

from types import SimpleNamespace

import pytest
import trio

from liftbridge.broker.api.server_health import HEALTH, ClusterHealthCollector
from liftbridge.broker.requests import NoResponse
from liftbridge.protocol.feature_levels import FeatureLevel


@pytest.mark.parametrize("level", range(FeatureLevel.CURRENT + 1))
def test_starting_server_of_0_3_or_later_is_not_called_too_old(level):
    async def ask_all(*_):
        return {"b": NoResponse("no handler", declined=True)}

    collector = SimpleNamespace(
        _requests=SimpleNamespace(ask_all=ask_all),
        _state=SimpleNamespace(brokers={"b": SimpleNamespace(feature_level=level)}),
    )
    responses = trio.run(ClusterHealthCollector._ask, collector, ["b"], HEALTH, None)
    assert responses["b"].reason == ("its version is too old" if level < 4 else "no handler")
