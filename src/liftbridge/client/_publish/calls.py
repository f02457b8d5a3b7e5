"""One streaming call of a publisher: `PublishBatches` where that works, and otherwise `PublishAsync`.

Batches are tried without asking first, because behind a proxy each call may reach a different release. If the
peer turns them down, the call ends, and its connection uses `PublishAsync` from then on.

Invariants:
- Only messages with sequence numbers are batched, because only they can be resent however a call ends.
- A batch holds what is queued at the moment, and never waits for more.
- Timeouts, results and resends concern single messages. A resent message may join a different batch.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import chain

from liftbridge.client._connections.call import GrpcClientCall
from liftbridge.client._connections.connection import GrpcClientConnection
from liftbridge.client._publish.encoding import RequestEncoder
from liftbridge.client._publish.future import PublishFuture
from liftbridge.client._publish.producers import PartitionSendQueue
from liftbridge.client._publish.timeouts import REPORT_DELAYS
from liftbridge.client.errors import Reason, RpcError, StatusCode

_BATCH_METHOD = "PublishBatches"


class PublishCall:
    """A call that publishes on `connection`. Messages can be encoded for it before it is open."""

    rpc: GrpcClientCall
    """Exists once the call is open."""

    def __init__(
        self, connection: GrpcClientConnection, encoder: RequestEncoder, *, numbered: bool, to_leader: bool
    ) -> None:
        self.connection = connection
        self.to_leader = to_leader
        self.is_open = False
        self.has_batches = numbered and _BATCH_METHOD not in connection.unsupported
        self.unanswered = OrderedDict[str, list[PublishFuture]]()  # batches by correlation id
        self._encoder = encoder
        self._batch_count = 0

    async def open(self) -> None:
        """Begin the call, without waiting for the server. Raises RpcError."""
        method = _BATCH_METHOD if self.has_batches else "PublishAsync"
        self.rpc = await self.connection.call(method, metadata=REPORT_DELAYS)
        self.is_open = True

    def encode(
        self, queue: PartitionSendQueue, futures: list[PublishFuture], now: float, batch_size: int
    ) -> list[bytes]:
        """Number messages of one partition, and return the parts of their requests."""
        if not self.has_batches:
            return self._encoder.singly(futures, [queue.fields(future, now) for future in futures])
        parts: list[bytes] = []
        for batch, fields in queue.batches(futures, now, batch_size):
            self._batch_count += 1
            self.unanswered[str(self._batch_count)] = batch
            parts += self._encoder.batch(self._batch_count, batch, fields)
        return parts

    def forget_settled(self) -> None:
        """Drop old batches whose messages have their results. After a lost ack, no response ever comes."""
        while self.unanswered and all(future.done for future in next(iter(self.unanswered.values()))):
            self.unanswered.popitem(last=False)

    def fall_back(self, error: RpcError) -> bool:
        """Stop using batches on the connection if they may have caused `error`, and return whether they may.

        The server may be older or have a low limit for requests, or a proxy may admit only certain methods.
        """
        if not self.has_batches or not self.is_open:
            return False
        is_denied = error.code is StatusCode.PERMISSION_DENIED and not self.rpc.leading
        if error.code is StatusCode.UNIMPLEMENTED or is_denied:
            # Nothing was stored, so this attempt must not cast doubt on the outcome of the next one.
            for future in chain.from_iterable(self.unanswered.values()):
                if not future.may_be_stored:
                    future.refused = True
                    future.sent = None
        elif error.reason != Reason.MESSAGE_TOO_LARGE:
            return False
        self.connection.unsupported.add(_BATCH_METHOD)
        return True
