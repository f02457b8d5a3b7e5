"""Every row of the table of a server's health, what rows do together, and the events that lead to them."""

import itertools
import re
import uuid
from pathlib import Path

import pytest

from liftbridge.core.metadata.broker_operations import Impairment, ShutdownKind
from liftbridge.core.metadata.brokers import BrokerState, RegisteredBroker
from liftbridge.core.metadata.health import (
    TABLE,
    Duties,
    Fitness,
    HealthEvent,
    HealthState,
    ServerHealth,
    ShutdownPhase,
)

DOWN = "may_lead may_join_isr gets_replicas coordinates_groups"
UNFIT = "preferred_for_replicas takes_leaderships"
MARKED = "gets_replicas preferred_as_voter may_control coordinates_groups"
IMPAIRED = "takes_leaderships coordinates_groups is_up_to_date"
# For each state: the observations that lead to it, the other states that they imply, and the lost duties.
ROWS = {
    "REMOVED": ({"is_removed": True}, "", DOWN),
    "REMOVING": ({"is_removing": True}, "", MARKED),
    "DOWN": ({"is_down": True}, "", DOWN),
    "LEAVING": (
        {"shutdown": ShutdownPhase.LEAVING},
        "",
        "takes_leaderships acks_ahead may_join_isr gets_replicas",
    ),
    "DRAINED": ({"is_drained": True}, "", MARKED),
    "STOPPING": ({"shutdown": ShutdownPhase.STOPPING}, "", "takes_leaderships acks_ahead"),
    "RESIGNED": (
        {"fitness": Fitness.RESIGNED},
        "UNFIT",
        f"{UNFIT} acks_ahead may_control sends_heartbeats",
    ),
    "HANDING_OVER": ({"fitness": Fitness.HANDING_OVER}, "UNFIT", f"{UNFIT} acks_ahead may_control"),
    "STUCK": ({"is_stuck": True}, "", "is_ready"),
    "CUT_OFF": ({"is_cut_off": True}, "", "is_up_to_date takes_clients is_ready"),
    "REFUSING": ({"impairment": Impairment.NO_NATS, "can_store": False}, "NO_NATS", f"{IMPAIRED} is_ready"),
    "CANNOT_STORE": ({"impairment": Impairment.CANNOT_STORE}, "", f"{IMPAIRED} may_control"),
    "NO_NATS": ({"impairment": Impairment.NO_NATS}, "", IMPAIRED),
    "SLOW_DISK": ({"impairment": Impairment.SLOW_DISK}, "", f"{IMPAIRED} may_control"),
    "SLOW_NETWORK": ({"impairment": Impairment.SLOW_NETWORK}, "", f"{IMPAIRED} may_control"),
    "UNFIT": ({"fitness": Fitness.UNFIT}, "", UNFIT),
}


def lost(duties: Duties) -> set[str]:
    return {duty for duty, has in duties._asdict().items() if not has}


def test_healthy_server_has_every_duty():
    assert (ServerHealth().states, lost(ServerHealth().duties)) == ([], set())


@pytest.mark.parametrize("state", HealthState)
def test_row(state):
    observations, implied, duties = ROWS[state.name]
    health = ServerHealth(**observations)
    assert [each.name for each in health.states] == [state.name, *implied.split()]
    assert lost(health.duties) == set(duties.split())


def test_server_in_two_states_loses_the_duties_of_both():
    for (first, _, one), (second, _, other) in itertools.combinations(ROWS.values(), 2):
        if first.keys().isdisjoint(second):
            assert lost(ServerHealth(**first, **second).duties) == {*one.split(), *other.split()}


@pytest.mark.parametrize("impairment", Impairment)
def test_server_that_cannot_store_is_unready_only_if_another_one_can(impairment):
    is_replaced = impairment in (Impairment.CANNOT_STORE, Impairment.NO_NATS)
    assert ServerHealth(impairment=impairment, can_store=False).duties.is_ready is not is_replaced


def test_duties_of_a_record_are_those_by_which_earlier_releases_decide():
    flags = [(False, True)] * 3
    for state, impairment, drained, removing, unfit in itertools.product(BrokerState, Impairment, *flags):
        identity = "a", uuid.UUID(int=1), 1, (), "", 8, ShutdownKind.CLEAN, 1
        record = RegisteredBroker(*identity, state, drained, removing, "", unfit, impairment)
        assert record.alive == (state in (BrokerState.ACTIVE, BrokerState.DRAINING))
        assert record.duties.may_join_isr == (state is BrokerState.ACTIVE)
        assert record.serves == (state is BrokerState.ACTIVE and not drained and not removing)
        assert record.duties.preferred_as_voter == (not drained and not removing)
        assert record.duties.preferred_for_replicas == (not unfit)


def test_manual_has_the_same_table():
    page = (Path(__file__).parents[3] / "docs/internals/failover.md").read_text()
    rows = re.findall(r"^\| `([A-Z_]+)` \|.*\|(.*)\|$", page, re.MULTILINE)
    documented = [(state, set(re.findall(r"`(\w+)`", duties))) for state, duties in rows]
    assert documented == [(state.name, lost(row.duties)) for state, row in TABLE.items()]


@pytest.mark.parametrize(
    ("events", "heartbeat", "is_fit"),
    [
        ("", set(), True),
        ("come_unstuck recover", set(), True),
        ("become_unfit", {"yielding"}, False),
        ("become_unfit come_unstuck", {"yielding"}, False),
        ("become_unfit recover", set(), True),
        ("become_unfit hand_over resign", None, False),
        # A stuck server keeps its session until it has handed over what it has acked.
        ("resign", set(), True),
        ("hand_over", {"yielding"}, False),
        ("hand_over come_unstuck recover", set(), True),
        # A stuck server recovers in two steps.
        ("hand_over resign become_unfit", None, False),
        ("hand_over resign recover", None, False),
        ("hand_over resign come_unstuck", {"yielding"}, False),
        ("hand_over resign come_unstuck recover", set(), True),
        ("stop", {"yielding"}, True),
        ("stop leave", {"yielding", "leaving"}, True),
        # A shutdown does not hide a fault, and a recovery does not cancel a shutdown.
        ("become_unfit stop", {"yielding"}, False),
        ("hand_over resign stop", None, False),
        ("hand_over resign stop leave", None, False),
        ("become_unfit stop recover", {"yielding"}, True),
        ("stop leave hand_over resign come_unstuck", {"yielding", "leaving"}, False),
    ],
)
def test_heartbeat_after_events(events, heartbeat, is_fit):
    health = ServerHealth()
    for name in events.split():
        health.transition(HealthEvent[name.upper()])
    fields = {
        "yielding": not health.duties.takes_leaderships,
        "leaving": HealthState.LEAVING in health.states,
    }
    sent = {name for name, is_set in fields.items() if is_set} if health.duties.sends_heartbeats else None
    assert (sent, HealthState.UNFIT not in health.states) == (heartbeat, is_fit)
