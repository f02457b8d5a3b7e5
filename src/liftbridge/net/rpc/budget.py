"""The memory that the calls of a server share for responses. `request_budget.py` covers their requests.

`RpcLimits.max_unsent` has three parts: a quarter for the send buffers of connections, a quarter for the
windows of forwarded calls, and half for responses that wait for their client's window or quota.

That half is a cache. When it is full, the responses that have made no progress for the longest time are
dropped, and are read from the log again once their clients continue. No call ever waits for memory, so
stalled readers cannot delay healthy ones.

Invariants:
- A client gets the bytes of the first read, or its call ends with UNAVAILABLE. It never gets a mixture.
- A call is aborted only if the responses that cannot be read again exceed the limit by themselves.

Tests: tests/system/server/test_server_memory.py.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Collection

import trio
from xxhash import xxh3_128_digest

from liftbridge.protocol.reasons import Reason

from .compression import Compressors
from .errors import ErrorStatus, Status, rpc_error
from .limits import KIB, MIB, RpcLimits
from .messages import EncodedGrpcMessages
from .request_budget import RequestBudget, RequestHolder

SMALL_MESSAGE = 4 * KIB
"""A response up to this size is part of the fixed cost of its call, and no budget counts it."""
# Even with a low limit, a burst of responses to healthy clients must not end their calls.
_MIN_ABORT_BYTES = 32 * MIB
_TOO_SLOW = (
    "the client reads slowly, and the server has dropped its response to stay within limits.unsent.max.bytes"
)


class BufferBudget(RequestBudget):
    """The budgets of one gRPC server. The base class counts requests and send buffers.

    Attributes:
        waiting: the bytes of all `WaitingResponse`s that are in memory.
        reserved: the bytes that `reserve` has granted.
        dropped: how many responses have been dropped.
        compressors: they keep a few MiB of recent responses, outside the budget.
    """

    def __init__(self, limits: RpcLimits, connections: Collection[RequestHolder] = ()) -> None:
        super().__init__(limits, connections)
        self._max_waiting = limits.max_unsent // 2
        self._max_reserved = limits.max_unsent // 4
        # The id of each response's buffer, in the order of their last progress.
        self._rereadable: OrderedDict[WaitingResponse, int] = OrderedDict()
        self._irreplaceable: OrderedDict[WaitingResponse, int] = OrderedDict()
        self._users: Counter[int] = Counter()  # by buffer, because calls share cached reads and metadata
        self.waiting = 0
        self.reserved = 0
        self.dropped = 0
        self.compressors = Compressors()

    def reserve(self, size: int, *, is_large: bool = False) -> int:
        """Reserve up to `size` bytes for the window of a forwarded call, and return how many were free.

        A window that `is_large` already leaves half of the budget to the others.
        """
        limit = self._max_reserved // 2 if is_large else self._max_reserved
        granted = max(min(size, limit - self.reserved), 0)
        self.reserved += granted
        return granted

    def release(self, size: int) -> None:
        """Return bytes that `reserve` has granted."""
        self.reserved -= size

    def admit(self, response: WaitingResponse, data: memoryview) -> None:
        """Count a response as the most recently used one, and drop others to make room for it."""
        self.remove(response)
        buffer = id(data.obj)
        self._users[buffer] += 1
        if self._users[buffer] == 1:
            self.waiting += response.size
        self._drop_oldest(self._rereadable, self._max_waiting)
        if response.reread is None:
            self._drop_oldest(self._irreplaceable, max(self._max_waiting, _MIN_ABORT_BYTES))
        self._queue_of(response)[response] = buffer

    def remove(self, response: WaitingResponse) -> None:
        """Stop counting a response, if it is counted."""
        if (buffer := self._queue_of(response).pop(response, None)) is None:
            return
        self._users[buffer] -= 1
        if not self._users[buffer]:
            del self._users[buffer]
            self.waiting -= response.size

    def _queue_of(self, response: WaitingResponse) -> OrderedDict[WaitingResponse, int]:
        return self._irreplaceable if response.reread is None else self._rereadable

    def _drop_oldest(self, queue: OrderedDict[WaitingResponse, int], limit: int) -> None:
        while queue and self.waiting > limit:
            self.dropped += 1
            next(iter(queue)).drop()


class WaitingResponse:
    """A response that counts towards the budget, from its creation to the end of a `with` block.

    It takes the bytes out of `messages`, so that dropping them frees them. `abort` ends the call.
    """

    __slots__ = ("_abort", "_budget", "_data", "_digest", "reread", "size")

    def __init__(
        self, budget: BufferBudget, messages: EncodedGrpcMessages, abort: Callable[[Status], None]
    ) -> None:
        self._budget = budget
        self._abort = abort
        self._digest = b""
        self.reread = messages.reread
        self.size = len(messages.data)
        self._data: memoryview | None = memoryview(messages.take())
        assert self.size == len(memoryview(self._data.obj)), "a slice would keep uncounted bytes in memory"
        if self.size > SMALL_MESSAGE:
            budget.admit(self, self._data)

    def __enter__(self) -> WaitingResponse:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    def release(self) -> None:
        """Free the bytes, and return them to the budget. A second call has no effect."""
        self._budget.remove(self)
        self._data = None

    def drop(self) -> None:
        """Free the bytes, and end the call if they cannot be read again."""
        assert self._data is not None, "the budget counts only responses that are in memory"
        if self.reread is None:
            # The traceback of a cancellation from here would keep the buffers of all our callers in memory.
            status = ErrorStatus(Reason.UNAVAILABLE, f"{_TOO_SLOW}; call again")
            trio.lowlevel.current_trio_token().run_sync_soon(self._abort, status)
        else:
            self._digest = xxh3_128_digest(self._data)
        self.release()

    async def load(self) -> memoryview:
        """Return the bytes, which the caller must not keep while it waits. Raises RpcFailedError.

        This waits only if they have to be read again.
        """
        if self._data is None:
            data = b"" if self.reread is None else await self.reread()
            if xxh3_128_digest(data) != self._digest:
                raise rpc_error(Reason.UNAVAILABLE, f"{_TOO_SLOW}, and cannot repeat it; call again")
            self._data = memoryview(data)
        if self.size > SMALL_MESSAGE:
            self._budget.admit(self, self._data)
        return self._data

    async def part(self, start: int, end: int) -> EncodedGrpcMessages:
        """Return a copy of some whole messages, to be sent before the `with` block ends."""

        async def copy() -> bytes:
            return bytes((await self.load())[start:end])

        return EncodedGrpcMessages(await copy(), copy)
