"""What a server tells the controller after each sequence of faults and steps of a shutdown."""

import pytest

from liftbridge.broker.cluster.session_state import SessionEvent, SessionState


@pytest.mark.parametrize(
    ("events", "heartbeat", "is_fit"),
    [
        ("", set(), True),
        ("resume_heartbeats accept_leaderships", set(), True),
        ("decline_leaderships", {"yielding"}, False),
        ("decline_leaderships resume_heartbeats", {"yielding"}, False),
        ("decline_leaderships accept_leaderships", set(), True),
        ("decline_leaderships hand_over stop_heartbeats", None, False),
        # A stuck server keeps its session until it has handed over what it has acked.
        ("stop_heartbeats", set(), True),
        ("hand_over", {"yielding"}, False),
        ("hand_over resume_heartbeats accept_leaderships", set(), True),
        # A stuck server recovers in two steps.
        ("hand_over stop_heartbeats decline_leaderships", None, False),
        ("hand_over stop_heartbeats accept_leaderships", None, False),
        ("hand_over stop_heartbeats resume_heartbeats", {"yielding"}, False),
        ("hand_over stop_heartbeats resume_heartbeats accept_leaderships", set(), True),
        ("begin_transfers", {"yielding"}, True),
        ("begin_transfers leave", {"yielding", "leaving"}, True),
        # A shutdown does not hide a fault, and a recovery does not cancel a shutdown.
        ("decline_leaderships begin_transfers", {"yielding"}, False),
        ("hand_over stop_heartbeats begin_transfers", None, False),
        ("hand_over stop_heartbeats begin_transfers leave", None, False),
        ("decline_leaderships begin_transfers accept_leaderships", {"yielding"}, True),
        ("begin_transfers leave hand_over stop_heartbeats resume_heartbeats", {"yielding", "leaving"}, False),
    ],
)
def test_heartbeat_after_events(events, heartbeat, is_fit):
    state = SessionState()
    for name in events.split():
        state = state.after(SessionEvent[name.upper()])
    fields = {"yielding": state.is_yielding, "leaving": state.is_leaving}
    sent = {name for name, is_set in fields.items() if is_set} if state.sends_heartbeats else None
    assert (sent, state.is_fit) == (heartbeat, is_fit)
