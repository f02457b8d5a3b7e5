"""How many copies a stream has, how many of them a commit needs, and the replicas of dead letters."""

import uuid

import pytest
from controller_cases import STREAM, Controlled
from metadata_cases import copy_of, create

from liftbridge.core.metadata import durability
from liftbridge.core.metadata.broker_operations import FenceBrokerOperation
from liftbridge.core.metadata.model import DurabilitySettings, StreamSettings
from liftbridge.core.metadata.moves import PlannedReplicaMove, placed_by_hand, resized
from liftbridge.core.metadata.operations import FinishUpgradeOperation
from liftbridge.core.metadata.placement import ReplicaPlacement
from liftbridge.core.metadata.replica_operations import ReassignPartitionsOperation, ReplicaReassignment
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


def finish_upgrade(cluster):
    cluster.apply(FinishUpgradeOperation(FeatureLevel.SAFE_DEFAULTS))


def move(cluster, replicas):
    change = ReplicaReassignment(STREAM, 0, cluster.partition.epoch, tuple(replicas))
    cluster.apply(ReassignPartitionsOperation((change,)))


def required(cluster):
    return cluster.partition.required_isr(cluster.state.stream("orders").guarantees)


@pytest.mark.parametrize(("replicas", "needed"), [(1, 1), (2, 1), (3, 2), (4, 3), (5, 3)])
def test_commit_needs_a_majority_from_three_replicas_on(replicas, needed):
    cluster = Controlled("abcde", replicas=replicas)
    assert required(cluster) == 1  # as on the servers of 0.9.0
    finish_upgrade(cluster)
    assert required(cluster) == needed
    assert copy_of(cluster.state).stream("orders") == cluster.state.stream("orders")
    edit(cluster, min_isr=1)  # checked before the stream had its replicas
    assert required(cluster) == needed
    edit(cluster, durability="standard")
    assert required(cluster) == 1
    edit(cluster, reset=("durability",))
    assert required(cluster) == needed


def test_replicas_that_are_still_being_filled_do_not_raise_the_majority():
    cluster = Controlled(replicas=1)
    finish_upgrade(cluster)
    move(cluster, "abc")
    assert (cluster.partition.adding, required(cluster)) == (("b", "c"), 1)


def test_smaller_majority_ends_the_eligibility_of_the_replicas_that_it_commits_without():
    cluster = Controlled("abcdef", replicas=5)
    finish_upgrade(cluster)
    for name in "edc":
        cluster.apply(FenceBrokerOperation(name, cluster.epoch(name)))
    assert (cluster.partition.elr, required(cluster)) == (("c",), 3)
    move(cluster, "acf")
    assert (cluster.partition.isr, cluster.partition.elr, required(cluster)) == (("a", "b"), (), 2)


def test_finished_upgrade_lets_a_short_replicated_stream_keep_growing():
    cluster = Controlled(replicas=2)
    edit(cluster, durability="replicated")
    finish_upgrade(cluster)
    assert durability.missing_replicas(cluster.state.streams) == {"orders": 3}
    move(cluster, "a")
    assert not durability.missing_replicas(cluster.state.streams)


def test_replicated_stream_has_a_minimum_isr_of_two_before_the_upgrade_is_finished():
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


def test_replicated_stream_keeps_three_replicas_until_the_upgrade_is_finished():
    cluster = Controlled()
    edit(cluster, durability="replicated")
    with pytest.raises(MetadataError, match="cluster upgrade finish"):
        resized(cluster.state, "orders", 2)
    with pytest.raises(MetadataError, match="cluster upgrade finish"):
        placed_by_hand(cluster.state, [PlannedReplicaMove("orders", 0, ("a", "b"))])
    finish_upgrade(cluster)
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
