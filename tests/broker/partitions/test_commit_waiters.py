"""Commit waiters: a commit runs their callbacks, and wakes those that have more to do."""

import trio
import trio.testing

from liftbridge.broker.partitions.replica.commit_waiters import CommitWaiters


class Reader:
    """Counts how often it is served, and how often its task is woken."""

    def __init__(self, readers, *, content=True):
        self.content = content
        self.served = 0
        self.woken = 0
        self._waiters = readers

    def serve(self):
        self.served += 1
        return self.content

    async def run(self):
        while True:
            await self._waiters.wait(self.serve)
            self.woken += 1


async def test_commit_wakes_only_readers_that_it_cannot_serve(nursery):
    readers = CommitWaiters()
    served, refused = Reader(readers), Reader(readers, content=False)
    nursery.start_soon(served.run)
    nursery.start_soon(refused.run)
    for _ in range(3):
        await trio.testing.wait_all_tasks_blocked()
        readers.committed()
    await trio.testing.wait_all_tasks_blocked()
    assert (served.served, served.woken) == (3, 0)
    assert (refused.served, refused.woken) == (3, 3)


async def test_reader_with_a_scheduled_task_is_not_served(nursery):
    readers = CommitWaiters()
    reader = Reader(readers, content=False)
    nursery.start_soon(reader.run)
    await trio.testing.wait_all_tasks_blocked()
    readers.committed()
    reader.content = True
    readers.committed()
    assert reader.served == 1, "two senders would break the order of its messages"
    await trio.testing.wait_all_tasks_blocked()
    assert reader.woken == 1


async def test_other_changes_wake_each_reader_once(nursery):
    readers = CommitWaiters()
    several = [Reader(readers) for _ in range(3)]
    for reader in several:
        nursery.start_soon(reader.run)
    await trio.testing.wait_all_tasks_blocked()
    readers.wake()
    readers.wake()
    await trio.testing.wait_all_tasks_blocked()
    assert [(reader.served, reader.woken) for reader in several] == [(0, 1)] * 3


async def test_task_that_stopped_waiting_is_not_served():
    readers, reader = CommitWaiters(), None
    with trio.CancelScope() as scope:
        reader = Reader(readers)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(reader.run)
            await trio.testing.wait_all_tasks_blocked()
            scope.cancel()
            readers.committed()  # before the task has run
    assert reader.served == 0
    readers.wake()
