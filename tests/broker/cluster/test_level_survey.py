"""What the identity of a running server says about the minimum feature level."""

import uuid

import pytest

from liftbridge.broker.cluster.safeguards.level_survey import Standing, standing_of
from liftbridge.broker.peers import ServerIdentity, handshake
from liftbridge.protocol.feature_levels import FeatureLevel

MINIMUM = FeatureLevel.MINIMUM


@pytest.mark.parametrize(
    ("link_level", "feature_level", "has_controller", "standing"),
    [
        (1, None, False, Standing.OLD),
        (1, None, True, Standing.OLD),
        (handshake.MIN_LEVEL, MINIMUM - 1, False, Standing.UNCLEAR),
        (handshake.MIN_LEVEL, MINIMUM - 1, True, Standing.OLD),
        (handshake.MIN_LEVEL, MINIMUM, False, Standing.REACHED),
        (handshake.LEVEL, MINIMUM - 1, False, Standing.WAITING),
        (handshake.LEVEL, MINIMUM - 1, True, Standing.WAITING),
        (handshake.LEVEL, FeatureLevel.CURRENT, True, Standing.REACHED),
    ],
)
def test_standing(link_level, feature_level, has_controller, standing):
    server = ServerIdentity("s", 1, uuid.uuid4(), uuid.uuid4(), has_controller, feature_level, link_level)
    assert standing_of(server) is standing
