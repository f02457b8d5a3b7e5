"""Which addresses clients outside of the servers' network get."""

import pytest

from liftbridge.broker.config import ConfigError, load
from liftbridge.broker.stream_info.metadata_responses import INSIDE, ExternalAddressTable, parse_authority


def addresses(*listed):
    return ExternalAddressTable(load(None, {"external.addresses": list(listed)}, {}).external_addresses)


def test_clients_get_the_addresses_of_the_place_that_they_have_dialled():
    found = addresses(
        "a=localhost:1", "b=localhost:2", "a=A.example:9292", "b=[fd00::2]:9292", "*=any.example:9292"
    )
    assert (
        found.place_of(("localhost", 2))
        == found.place_of(("127.0.0.1", 1))
        == found.place_of(("any.example", 9292))
        == 0
    )
    assert [found.address(each, 0) for each in "abc"] == [
        ("localhost", 1),
        ("localhost", 2),
        ("any.example", 9292),
    ]
    assert found.address("c", 1) is None
    for dialled in ("a.example:9292", "A.Example:9292", "[fd00::2]:9292"):
        place = found.place_of(parse_authority(dialled))
        assert [found.address(each, place) for each in "ab"] == [("A.example", 9292), ("fd00::2", 9292)]


@pytest.mark.parametrize("authority", ["", "a", "a:x", "[::", "inside:9292"])
def test_others_get_the_ordinary_addresses(authority):
    found = addresses("a=localhost:1")
    assert found.place_of(parse_authority(authority)) == INSIDE
    assert found.address("a", INSIDE) is None


@pytest.mark.parametrize(
    "wrong", ["a", "a=b", "a=:9292", "a=b:0", "a=b:99999", "=b:1", "a b=c:1", "a=0.0.0.0:1"]
)
def test_wrong_addresses_are_refused(wrong):
    with pytest.raises(ConfigError, match=r"external\.addresses"):
        addresses(wrong)
