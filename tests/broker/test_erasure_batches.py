"""Keys that are erased at the same time share operations, and each caller gets its own result."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from liftbridge.broker.erasure.batches import KeyBatcher, KeyErasure
from liftbridge.core.metadata.erasures import MAX_AT_ONCE
from liftbridge.protocol.metadata_errors import MetadataError, invalid


class Callers:
    """Callers whose commits wait for `release`. Only the even offsets have a message."""

    def __init__(self, nursery):
        self.release = trio.Event()
        self.error = None
        self.batches = []
        self.results = {}
        self._nursery = nursery
        self._batcher = KeyBatcher()

    async def start(self, *offsets):
        scope = trio.CancelScope()
        self._nursery.start_soon(self._erase, offsets, scope)
        await wait_all_tasks_blocked()
        return scope

    async def finish(self):
        self.release.set()
        await wait_all_tasks_blocked()

    async def _erase(self, offsets, scope):
        with scope:
            try:
                self.results[offsets[0]] = await self._batcher.erase(
                    KeyErasure(offsets, b"", b""), self._commit
                )
            except MetadataError as error:
                self.results[offsets[0]] = error.text

    async def _commit(self, keys):
        self.batches.append([key.offsets[0] for key in keys])
        await self.release.wait()
        if self.error is not None:
            raise self.error
        return {offset for key in keys for offset in key.offsets if offset % 2}


@pytest.fixture
def callers(nursery):
    return Callers(nursery)


async def test_keys_that_wait_share_the_next_operation(callers):
    for offset in range(4):
        await callers.start(offset)
    await callers.finish()
    assert callers.batches == [[0], [1, 2, 3]]
    assert callers.results == {0: [], 1: [1], 2: [], 3: [3]}


async def test_operation_has_a_limited_number_of_offsets(callers):
    for offsets in [0], range(10, 9 + MAX_AT_ONCE), [2], [4]:
        await callers.start(*offsets)
    await callers.finish()
    assert callers.batches == [[0], [10, 2], [4]]


async def test_refusal_reaches_all_callers_of_a_batch_without_further_attempts(callers):
    callers.error = invalid("refused")
    for offset in range(3):
        await callers.start(offset)
    await callers.finish()
    assert callers.batches == [[0], [1, 2]]
    assert callers.results == dict.fromkeys(range(3), "refused")


async def test_cancelled_callers_leave_the_others_their_erasures(callers):
    first, committing, waiting, _ = [await callers.start(offset) for offset in range(4)]
    for scope in first, waiting, committing:
        scope.cancel()
        await wait_all_tasks_blocked()
    await callers.finish()
    assert callers.batches == [[0], [1, 2, 3], [3]]
    assert callers.results == {3: [3]}
