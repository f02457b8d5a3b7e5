"""Replacement of damaged or outdated metadata, with interruptions at each step."""

from __future__ import annotations

import uuid

import pytest

from liftbridge.broker.datadir.identity import METADATA_DIRECTORY, DataDirectory
from liftbridge.broker.metadata import initial_journal
from liftbridge.broker.metadata.initial_journal import (
    JoinClusterDecision,
    create_initial_journal,
    expected_refill,
    finish_replacement,
    refill_known,
    replace_journal,
)
from liftbridge.broker.metadata.journal import MetadataJournal

CLUSTER = uuid.UUID(int=1)


@pytest.fixture
def data(tmp_path):
    data = DataDirectory.open(tmp_path / "data", "a")
    create_initial_journal(data, JoinClusterDecision(CLUSTER, ("b",)))
    refill_known(data)
    yield data
    data.close()


def node(directory):
    journal, _ = MetadataJournal.open(directory)
    journal.close()
    assert journal.cluster_id == CLUSTER
    return journal.node_id


def test_joining_server_expects_its_replicas_to_be_copied(tmp_path):
    data = DataDirectory.open(tmp_path, "a")
    create_initial_journal(data, JoinClusterDecision(CLUSTER, ("b",)))
    assert expected_refill(data) == "its data directory was empty"
    refill_known(data)
    assert not expected_refill(data)
    data.close()


def test_old_metadata_is_kept_after_replacement(data):
    present = data.path / METADATA_DIRECTORY
    nodes = [node(present)]
    for number in (1, 2):
        old = replace_journal(data, "a reason")
        assert old == data.path / f"metadata.replaced-{number}"
        assert node(old) == nodes[-1]
        nodes.append(node(present))
    assert len(set(nodes)) == 3
    assert expected_refill(data) == "a reason"


@pytest.mark.parametrize("step", ["before", "between", "after"])
def test_interrupted_replacement_is_completed_or_reverted(data, step):
    present, new = data.path / METADATA_DIRECTORY, data.path / initial_journal._NEW_DIRECTORY
    before = node(present)
    old = replace_journal(data, "a reason")
    after = node(present)
    if step != "after":
        present.rename(new)
    if step == "before":
        old.rename(present)
    finish_replacement(data)
    assert not new.exists()
    assert node(present) == (before if step == "before" else after)
