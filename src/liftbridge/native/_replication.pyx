# cython: language_level=3, binding=False
"""The C core of replication: everything that runs for each batch, from the leader's append to the readers.

With keys and many partitions, batches are small, and their fixed cost decides the rate. The steady state therefore runs
no bytecode. Each rule is implemented once: either here, or in a Python subclass that has the rare cases, such as the
start of a session, truncation and changes of the ISR.

The Cython base of a Python class `Foo` is named `FooBase`. Logs, replicas and sockets are used through their Python
attributes, so tests can supply their own. `replication/collaborators.pxi` declares their types.

Offsets and epochs are as described in `core/replication/__init__.py`.
"""

import struct
import time
import uuid
from collections import OrderedDict, deque
from dataclasses import dataclass
from enum import Enum
from heapq import heappop, heappush

import outcome

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.math cimport INFINITY
from libc.stdint cimport INT64_MAX, UINT32_MAX, int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy

from liftbridge._log import LogError, ReceivedBatches

include "replication/collaborators.pxi"
# The rules, which do no I/O
include "replication/messages.pxi"
include "replication/codec.pxi"
include "replication/credit.pxi"
include "replication/progress.pxi"
include "replication/acks.pxi"
include "replication/leader.pxi"
include "replication/follower.pxi"
# Links, logs and readers
include "replication/output.pxi"
include "replication/link.pxi"
include "replication/sending.pxi"
include "replication/fetching.pxi"
include "replication/delivery.pxi"
include "replication/consume.pxi"
