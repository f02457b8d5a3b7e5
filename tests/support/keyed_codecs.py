"""The codecs of a data link, with partitions named by their keys instead of by `LinkedPartition`s."""

from types import SimpleNamespace

from liftbridge.native import _replication
from liftbridge.native._replication import LinkedPartition

MAX_NUMBER = (1 << 63) - 1


class FollowerCodec:
    def __init__(self):
        self._codec, self._partitions = _replication.FollowerCodec(), {}
        self.clock = self._codec.clock

    def fetch(self, key, fetch):
        return self._codec.fetch(self._partitions.setdefault(key, LinkedPartition(key)), fetch)

    def forget(self, key):
        return self._codec.forget(self._partitions.pop(key, LinkedPartition(key)))

    def decode(self, message):
        update = self._codec.decode(message)
        messages = [(partition.key, each) for partition, each in update.messages]
        return SimpleNamespace(
            messages=messages, payload=update.payload, has_receiver=update.has_receiver, clock=update.clock
        )


class LeaderCodec:
    def __init__(self, broker):
        self._codec, self._partitions = _replication.LeaderCodec(broker), {}
        self.clock = self._codec.clock

    def _partition(self, key):
        return self._partitions.get(key, LinkedPartition(key))

    def knows(self, key):
        return self._partition(key).is_declared

    def answer(self, key, answer):
        return self._codec.answer(self._partition(key), answer)

    def data(self, key, data):
        return self._codec.data(self._partition(key), data)

    def decode(self, message):
        update = self._codec.decode(message)
        self._partitions |= {partition.key: partition for partition, _ in update.fetches}
        return SimpleNamespace(
            fetches={partition.key: fetch for partition, fetch in update.fetches if fetch is not None},
            forgotten=[partition.key for partition, fetch in update.fetches if fetch is None],
            clock=update.clock,
        )
