"""Which reports of NATS prove that only known queue groups would get a message."""

import itertools
import json

import pytest

from liftbridge.net.nats.traces import Trace

OWN = {"type": "eg", "kind": 0, "queue": "own"}


def report(*events, hop="", ingress=None, **fields):
    header = {"Nats-Trace-Hop": [hop]} if hop else {}
    hops = sum("hop" in event for event in events)
    ingress = {"type": "in"} | (ingress or {})
    return json.dumps({"request": {"header": header}, "hops": hops, "events": [ingress, *events]} | fields)


def route(hop):
    return {"type": "eg", "kind": 1, "hop": hop}


def test_result_needs_the_reports_of_all_routes_in_any_order():
    reports = [
        report(route("1")),
        report(OWN, route("1.1"), hop="1"),
        report(OWN | {"queue": "q"}, hop="1.1"),
    ]
    for order in itertools.permutations(reports):
        trace = Trace()
        for each in order:
            assert (trace.is_finished, trace.groups) == (False, None)
            trace.add(each.encode())
        assert trace.groups == {"own", "q"}


def test_subscriber_without_a_queue_group_is_listed():
    trace = Trace()
    trace.add(report(OWN, {"type": "eg", "kind": 0}).encode())
    assert trace.groups == {"own", ""}


@pytest.mark.parametrize(
    "text",
    [
        report(OWN | {"error": "Not delivered because subscription denies this subject"}),
        report(OWN | {"acc": "another account"}),
        report(OWN | {"type": "an event of a later version"}),
        report(route("1") | {"kind": 4}),
        report({"type": "eg", "kind": 1}),
        report(OWN, hops=1),
        report(hop="1"),
        report(ingress={"error": "Permissions Violation"}),
        report(events=[]),
        report(events=[{"type": "in"}, 7]),
        report(request=None),
        "[]",
        "not JSON",
        pytest.param("[" * 100_000, id="deep"),
    ],
)
def test_anything_else_means_that_somebody_may_listen(text):
    trace = Trace()
    trace.add(text.encode())
    assert (trace.is_finished, trace.groups) == (True, None)
