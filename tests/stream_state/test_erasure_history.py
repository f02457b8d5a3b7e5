"""The export of a partition's erasures, however many there are."""

from types import SimpleNamespace

import pytest

from liftbridge.core.metadata.erasures import EARLIER_OFFSET, WHOLE_KEY
from liftbridge.core.metadata.model import ErasedOffsetList, PartitionRecord
from liftbridge.protocol.metadata_errors import MetadataError
from liftbridge.stream_state.kinds import KINDS, ErasureHistoryHandler, erased_since, known_pieces


async def exported(*erasures, known=b""):
    """Return the pages of both kinds of state, for a stream with a partition for each argument."""
    partitions = [
        PartitionRecord(number, ("a",), (), "", 0, 0, erasures=each) for number, each in enumerate(erasures)
    ]
    pages = []
    for kind in KINDS["erasures"], ErasureHistoryHandler(known):
        after = b""
        while True:
            page = await kind.read(None, SimpleNamespace(partitions=partitions), after)
            pages.append(page.items)
            if not (after := page.after):
                break
    return pages


async def test_long_history_is_exported_once_in_several_pages():
    keys = b"".join(WHOLE_KEY.pack(number, 1, 2, 3) for number in range(50_000))
    earlier = b"".join(map(EARLIER_OFFSET.pack, range(9000)))
    erasures = ErasedOffsetList((9000,), 9000, earlier=earlier, whole_keys=keys)
    pages = await exported(erasures, erasures)
    assert len(pages) > 3
    for number in range(2):
        items = [item for page in pages for item in page if item.partition == number]
        assert b"".join(item.erasure_history.keys for item in items) == keys
        assert erased_since(items, 0) == (list(range(9001)), True)


@pytest.mark.parametrize(
    ("keys", "offsets", "expected"),
    [(2500, 1, []), (2501, 1, ["2"]), (3001, 1, ["2", "3"]), (2500, 2, ["0"])],
)
async def test_only_changed_pieces_are_exported_again(keys, offsets, expected):
    def history(keys, offsets):
        whole_keys, earlier = bytes(keys * WHOLE_KEY.size), bytes(offsets * EARLIER_OFFSET.size)
        return ErasedOffsetList(forgotten=offsets, earlier=earlier, whole_keys=whole_keys)

    known = known_pieces(item for page in await exported(history(2500, 1)) for item in page)
    pages = await exported(history(keys, offsets), known=known)
    assert [item.name for page in pages for item in page] == expected


def test_malformed_list_of_known_pieces_is_refused():
    with pytest.raises(MetadataError, match="malformed"):
        ErasureHistoryHandler(b"x")


@pytest.mark.parametrize(
    ("count", "expected"),
    [
        (1, ([70, 50, 60], False)),
        (2, ([70, 50, 60], True)),
        (4, ([60], True)),
        (5, ([], True)),
        (9, ([], True)),
    ],
)
async def test_erasures_that_an_older_server_forgot_are_noticed(count, expected):
    pages = await exported(ErasedOffsetList((50, 60), 3, earlier=EARLIER_OFFSET.pack(70)))
    assert erased_since([item for page in pages for item in page], count) == expected
