"""A server that declines a request is called too old only if its release can lack that request."""

from types import SimpleNamespace

import pytest
import trio

from liftbridge.broker.cluster.live_servers import ask_live
from liftbridge.broker.publishing.publishers import PUBLISHERS
from liftbridge.broker.requests import NoResponse
from liftbridge.protocol.feature_levels import FeatureLevel


@pytest.mark.parametrize("level", range(8, FeatureLevel.CURRENT + 1))
def test_starting_server_that_knows_the_request_is_not_called_too_old(level):
    async def ask_all(*_):
        return {"b": NoResponse("no handler", declined=True)}

    state = SimpleNamespace(
        brokers={"b": SimpleNamespace(feature_level=level)}, registry=SimpleNamespace(alive=lambda _: True)
    )
    cluster = SimpleNamespace(
        requests=SimpleNamespace(ask_all=ask_all), controller=SimpleNamespace(broker="a", state=state)
    )
    responses = trio.run(ask_live, cluster, ["b"], PUBLISHERS, None, FeatureLevel.PUBLISHERS)
    assert responses["b"].reason == ("its version is too old" if level < 9 else "no handler")
    assert trio.run(ask_live, cluster, ["b"], PUBLISHERS, None)["b"].reason == "no handler"
