"""How many copies a stream has at least: the durability `replicated`, and the replicas of dead letters."""

import uuid

import pytest
from controller_cases import STREAM, Controlled
from metadata_cases import copy_of, create

from liftbridge.core.metadata import durability
from liftbridge.core.metadata.model import DurabilitySettings, StreamSettings
from liftbridge.core.metadata.moves import PlannedReplicaMove, placed_by_hand, resized
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.metadata.removal import hindrance
from liftbridge.core.metadata.stream_operations import EditStreamOperation
from liftbridge.core.metadata.validation import dead_letter_subject
from liftbridge.protocol.feature_levels import FeatureLevel
from liftbridge.protocol.metadata_errors import MetadataError


def edit(cluster, reset=(), proposed=1, **settings):
    """Apply an edit of a server whose configuration gives the minimum ISR `proposed`."""
    guarantees = DurabilitySettings(proposed)
    return cluster.apply(EditStreamOperation("orders", STREAM, StreamSettings(**settings), reset, guarantees))


def add_dead_letters(cluster, replicas="a", subject=None, **settings):
    subject = subject or dead_letter_subject("space", uuid.uuid4())
    placed = (ReplicaPlacement(tuple(replicas), replicas[0]),)
    cluster.apply(
        create("orders.dead", 2, subject=subject, partitions=placed, settings=StreamSettings(**settings))
    )


@pytest.mark.parametrize(
    ("requested", "default", "stored"),
    [
        (None, "standard", None),
        (None, "replicated", "replicated"),
        ("standard", "standard", "standard"),
        ("standard", "replicated", "standard"),
        ("replicated", "standard", "replicated"),
        ("replicated", "replicated", "replicated"),
    ],
)
def test_stream_chooses_before_its_server(requested, default, stored):
    assert durability.chosen_durability(requested, default, None) == stored


def test_dead_letters_take_the_durability_of_their_stream_and_not_of_the_server():
    cluster = Controlled()
    assert durability.chosen_durability(None, "replicated", cluster.state.stream("orders")) is None
    assert (
        durability.chosen_durability(None, "standard", edit(cluster, durability="replicated")) == "replicated"
    )


@pytest.mark.parametrize(
    ("requested", "serving", "replicas"),
    [(0, 5, 3), (1, 3, 3), (2, 3, 3), (3, 2, 2), (1, 1, 1), (5, 5, 5), (4, 3, 4), (-1, 5, -1), (-2, 3, -2)],
)
def test_replicas_of_a_new_stream(requested, serving, replicas):
    assert durability.replicas_at_creation(requested, serving) == replicas


@pytest.mark.parametrize("members", range(1, 6))
def test_client_gets_no_stream_that_cannot_have_its_copies(members):
    for serving in range(members + 1):
        if members >= 3 and serving >= 2:
            durability.check_servers("orders", members, serving)
        else:
            with pytest.raises(MetadataError, match=r"FAILED_PRECONDITION.*--durability standard"):
                durability.check_servers("orders", members, serving)


def test_no_operation_gives_a_replicated_stream_a_minimum_isr_of_one():
    cluster = Controlled()
    creation = create("new", 2, settings=StreamSettings(durability="replicated", min_isr=1))
    assert creation.level == FeatureLevel.DURABILITY
    assert cluster.apply(creation).guarantees.min_isr == 2
    assert edit(cluster, durability="replicated").guarantees.min_isr == 2
    assert edit(cluster, min_isr=1).guarantees.min_isr == 2  # checked before the stream became replicated
    assert edit(cluster, min_isr=3, proposed=3).guarantees.min_isr == 3
    assert edit(cluster, durability="replicated").guarantees.min_isr == 3
    assert edit(cluster, reset=("min_isr",)).guarantees.min_isr == 2
    assert copy_of(cluster.state).stream("orders").settings.is_replicated
    assert edit(cluster, durability="standard").guarantees.min_isr == 1


def test_replicated_stream_keeps_three_replicas_until_it_opts_out():
    cluster = Controlled()
    edit(cluster, durability="replicated")
    with pytest.raises(MetadataError, match="stream edit orders --durability standard"):
        resized(cluster.state, "orders", 2)
    with pytest.raises(MetadataError, match="stream edit orders --durability standard"):
        placed_by_hand(cluster.state, [PlannedReplicaMove("orders", 0, ("a", "b"))])
    assert "--durability standard" in hindrance("c", cluster.state.streams.values(), cluster.state.registry)
    edit(cluster, durability="standard")
    assert len(resized(cluster.state, "orders", 2)) == 1


@pytest.mark.parametrize(
    ("replicas", "setting", "dead", "missing"),
    [
        (3, "replicated", "abc", {}),
        (2, "replicated", "ab", {"orders": 3}),
        (2, "standard", "ab", {}),
        (3, "standard", "a", {"orders.dead": 3}),
        (1, "standard", "abc", {}),
    ],
)
def test_streams_that_the_controller_grows(replicas, setting, dead, missing):
    cluster = Controlled(replicas=replicas)
    edit(cluster, durability=setting)
    add_dead_letters(cluster, dead)
    assert durability.missing_replicas(cluster.state.streams) == missing


def test_stream_of_a_user_with_the_name_of_dead_letters_is_left_alone():
    cluster = Controlled()
    add_dead_letters(cluster, subject="orders.dead")
    assert not durability.missing_replicas(cluster.state.streams)
    assert [move.stream for move, _ in resized(cluster.state, "orders", 2)] == ["orders"]


@pytest.mark.parametrize(("own", "moved"), [({}, ["orders", "orders.dead"]), ({"min_isr": 2}, ["orders"])])
def test_dead_letters_shrink_only_with_their_stream(own, moved):
    cluster = Controlled()
    add_dead_letters(cluster, "abc", **own)
    with pytest.raises(MetadataError, match="`liftbridge cluster replicas orders 2` changes both"):
        resized(cluster.state, "orders.dead", 2)
    assert [move.stream for move, _ in resized(cluster.state, "orders", 1)] == moved
