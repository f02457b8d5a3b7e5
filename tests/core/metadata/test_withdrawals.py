"""The operations with which a stuck leader names its successors."""

import uuid

import pytest

from liftbridge.core.metadata.successors import MAX_WITHDRAWN, withdrawals

STREAM = uuid.UUID(int=1)


@pytest.mark.parametrize(
    ("count", "sizes"), [(0, []), (MAX_WITHDRAWN, [MAX_WITHDRAWN]), (MAX_WITHDRAWN + 1, [MAX_WITHDRAWN, 1])]
)
def test_every_partition_is_in_one_operation_of_limited_size(count, sizes):
    chosen = [((STREAM, number), number + 7, "bc"[number % 2]) for number in range(count)]
    operations = list(withdrawals("a", 3, chosen))
    assert [len(each.replicas) for each in operations] == sizes
    assert all((each.broker, each.broker_epoch) == ("a", 3) for each in operations)
    named = [
        entry
        for each in operations
        for entry in zip(each.replicas, each.leader_epochs, each.suggested, strict=True)
    ]
    assert named == [(key, epoch, (*key, successor)) for key, epoch, successor in chosen]
