"""Requests that go through a third server, and what their senders learn about the outcome."""

from functools import partial

import pytest
import trio

from liftbridge.broker.requests import (
    TEXT,
    DetourTable,
    PeerRequest,
    RequestRouter,
    ResponseLostError,
    UnreachableError,
)

GREET = PeerRequest("greet", TEXT, TEXT)


class Network:
    """Servers with the given links.

    Attributes:
        sent: the links on which requests were sent, as pairs of letters.
        losing: the links that are lost after a request has been handled.
    """

    def __init__(self, nursery, *links):
        self.links, self.active = {frozenset(each) for each in links}, {*"".join(links)}
        self.sent, self.losing, self.greeted, self.routers = [], set(), [], {}
        for name in sorted(self.active):
            send, linked = partial(self._send, name), partial(self._linked, name)
            detours = DetourTable(send, linked, tuple, lambda name=name: self.active - {name})
            router = RequestRouter(name, detours.send, detours.linked, None)
            nursery.start_soon(detours.run, router)
            router.serve(GREET, partial(self._greet, name))
            self.routers[name] = router

    def _linked(self, own):
        return [name for name in self.routers if {own, name} in self.links]

    async def _send(self, own, server, name, payload):
        if {own, server} not in self.links:
            raise UnreachableError("there is no connection to it")
        self.sent.append(own + server)
        answer = await self.routers[server].dispatch(name, payload)
        if own + server in self.losing:
            raise ResponseLostError("the link was lost")
        return answer

    async def _greet(self, name, question):
        self.greeted.append(name)
        return f"{name} {question}"

    async def ask(self, own, server, kind=GREET):
        self.sent.clear()
        return await self.routers[own].ask(server, kind, "hi")


@pytest.fixture
def network(nursery, autojump_clock):
    async def settled(*links):
        made = Network(nursery, *links)
        await trio.sleep(2)
        return made

    return settled


async def test_complete_network_costs_no_request(network):
    assert (await network("ab", "ac", "bc")).sent == []


@pytest.mark.slow
async def test_server_that_is_down_costs_no_request_once_it_is_fenced(network):
    net = await network("ab", "ac", "bc")
    net.links, net.active = {frozenset("ab")}, {"a", "b"}
    await trio.sleep(2)
    assert (net.sent, net.routers["a"].linked()) == ([], ["b"])


async def test_detour_is_taken_only_without_a_link(network):
    net = await network("ac", "cb")
    assert (await net.ask("a", "b"), net.sent) == ("b hi", ["ac", "cb"])
    assert sorted(net.routers["a"].linked()) == ["b", "c"]
    net.links.add(frozenset("ab"))
    assert (await net.ask("a", "b"), net.sent) == ("b hi", ["ab"])


async def test_unknown_request_is_declined_through_a_detour(network):
    net = await network("ac", "cb")
    assert (await net.ask("a", "b", PeerRequest("new", TEXT, TEXT))).declined


@pytest.mark.slow
@pytest.mark.parametrize("link", ["ac", "cb"])
async def test_request_that_may_have_run_is_lost_and_not_sent_again(network, link):
    net = await network("ac", "cb")
    net.losing.add(link)
    assert ((await net.ask("a", "b")).lost, net.greeted) == (True, ["b"])


@pytest.mark.parametrize("link", ["ac", "cb"])
async def test_request_that_was_not_passed_on_had_no_effect(network, link):
    net = await network("ac", "cb", "cd", "db")
    net.links.remove(frozenset(link))
    response = await net.ask("a", "b")
    assert (response.lost, response.late, response.declined, net.greeted) == (False, False, False, [])


async def test_detour_has_only_one_server_in_the_middle(network):
    net = await network("ac", "cd", "db")
    assert (await net.ask("a", "b")).reason == "there is no connection to it"
