"""A node survives arbitrary messages. Random faults in whole clusters are tested by the simulator."""

from __future__ import annotations

import contextlib
from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st
from one_node import leading, node, store
from raft_strategies import MESSAGES

from liftbridge.core.raft import InvariantError


@given(messages=st.lists(MESSAGES, max_size=6), leads=st.booleans())
def test_random_messages_are_handled_or_raise_invariant_error(messages, leads):
    core = leading(2) if leads else node(2)
    with contextlib.suppress(InvariantError):
        for message in messages:
            core.step(replace(message, target=1, term=min(message.term, 5)))
            core.tick(0)
            store(core)
