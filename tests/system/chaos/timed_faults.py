"""Faults that hit a healthy cluster one at a time, so that the outage of each can be measured and checked.

Each fault impairs one server and leaves a majority healthy. It lasts until all clients work again, so they
must recover without its end. The outage of a client is its longest time without progress during the fault.
"""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from harness import Server
from servers import until

from liftbridge.client import LiftbridgeError

from . import deposed_leader, impairments
from .clients import Scene
from .impairments import Impairment
from .network import Network
from .probes import LIMITS, subscription_at
from .progress import (
    ACKS,
    CLIENT_SECONDS,
    CUT_OFF_SECONDS,
    DISK_SECONDS,
    NATS_SECONDS,
    RecoveryTimes,
    check_outages,
)

# Roles of the victim. The controller also leads the stream, if it has a replica. The other two are not the
# controller.
LEADER, CONTROLLER, FOLLOWER = ROLES = "leader", "controller", "follower"
# A fault lasts at least so long, because some outages begin only when the cluster reacts.
MIN_SECONDS = 12.0
# It ends after so long even if a client is still stuck, which is well beyond every limit.
MAX_SECONDS = 45.0
# A client works if it has succeeded this recently.
WORKING_SECONDS = 2.0
POLL_INTERVAL = 0.1


@dataclass(frozen=True)
class TimedFault:
    """An impairment of the server in some role.

    Attributes:
        ack_seconds: the limit for the outage of acks.
        cuts_off: whether the victim must end the subscriptions that it can no longer serve.
    """

    impairment: Impairment
    role: str
    ack_seconds: float = CLIENT_SECONDS
    cuts_off: bool = False


def _in_roles(impairment: Impairment, roles: Sequence[str], **limits: float | bool) -> dict[str, TimedFault]:
    return {f"{impairment.__name__}:{role}": TimedFault(impairment, role, **limits) for role in roles}


FAULTS = {
    **_in_roles(impairments.killed, (LEADER, CONTROLLER)),
    **_in_roles(impairments.paused, (LEADER, CONTROLLER)),
    **_in_roles(impairments.syncs_hang, ROLES, ack_seconds=DISK_SECONDS),
    **_in_roles(impairments.syncs_fail, ROLES, ack_seconds=DISK_SECONDS),
    **_in_roles(impairments.nats_refused, (LEADER,), ack_seconds=NATS_SECONDS),
    **_in_roles(impairments.nats_silent, (LEADER,), ack_seconds=NATS_SECONDS),
    **_in_roles(impairments.cut_from_servers, (LEADER,), cuts_off=True),
    **_in_roles(impairments.only_clients, ROLES, cuts_off=True),
    **_in_roles(impairments.unreachable, (LEADER,)),
    **_in_roles(impairments.cannot_send, (LEADER, CONTROLLER)),
    **_in_roles(impairments.cannot_receive, (LEADER, CONTROLLER)),
    **_in_roles(impairments.server_connections_stop, (LEADER,)),
    impairments.client_connections_stop.__name__: TimedFault(impairments.client_connections_stop, LEADER),
}
NAMES = (deposed_leader.NAME, *FAULTS)


class TimedFaults:
    """Injects the faults with the given names in a shuffled order, and each once before any is repeated.

    Attributes:
        done: how often each fault has happened.
        times: the outages that they have caused.
        patience: if set, outages have no limits, and each client only has to succeed again within this
            number of seconds. This is for machines of unknown speed.
    """

    def __init__(
        self, network: Network, chance: random.Random, note: Callable[[str], None], names: Sequence[str]
    ) -> None:
        self.done: Counter[str] = Counter()
        self.times = RecoveryTimes()
        self.patience: float | None = None
        self._network = network
        self._chance = chance
        self._note = note
        of_disks = {name for name, fault in FAULTS.items() if fault.impairment in impairments.OF_DISKS}
        self._names = [name for name in names if network.machines or name not in of_disks]
        self._remaining: list[str] = []

    def of_round(self) -> Iterator[str]:
        """Yield the names of the faults for one round, without end."""
        if deposed_leader.NAME in self._names:
            yield deposed_leader.NAME
        while True:
            if not self._remaining:
                names = [name for name in self._names if name in FAULTS] or self._names
                self._remaining = self._chance.sample(names, len(names))
            yield self._remaining.pop()

    def inject(self, name: str, scene: Scene, plain: str) -> list[str]:
        """Inject a fault and end it. Return the outages in the scene that exceed their limits.

        The victim also leads the stream `plain`, if it can.
        """
        self.done[name] += 1
        if name == deposed_leader.NAME:
            deposed_leader.deposed_leader_returns(scene, self._chance, self._note)
            return []
        fault = FAULTS[name]
        victim = until(lambda: self._arrange(scene.stream, fault.role), retry_on=LiftbridgeError)
        with self._network.connect() as client:
            if victim.server_id in client.stream(plain).partitions[0].isr:
                client.cluster.elect(plain, leader=victim.server_id)
        limits = LIMITS | {ACKS: fault.ack_seconds}
        if fault.cuts_off:
            limits[subscription_at(victim)] = CUT_OFF_SECONDS
        self._wait_until_working(scene, limits, time.monotonic(), WORKING_SECONDS)
        self._note(f"{name}: {victim.server_id}")
        begin = time.monotonic()
        with fault.impairment(self._network, victim):
            working = self._wait_until_working(scene, limits, begin, MIN_SECONDS)
            outages = scene.progress.outages(limits, begin, time.monotonic())
            self._note(f"{name} ends; outages: {_listed(outages)}")
        self.times.add(name, {client: outages[client] for client in LIMITS})
        return self._findings(outages, limits, f"during {name} of {victim.server_id}", working=working)

    def check_recovery(self, name: str, scene: Scene, begin: float) -> list[str]:
        """Wait until all clients work after a fault that ended at `begin`, and return the late ones."""
        working = self._wait_until_working(scene, LIMITS, begin, WORKING_SECONDS)
        outages = scene.progress.outages(LIMITS, begin, time.monotonic())
        self._note(f"outages after {name}: {_listed(outages)}")
        self.times.add("after a timed fault" if name in FAULTS else f"after {name}", outages)
        return self._findings(outages, LIMITS, f"after {name}", working=working)

    def _arrange(self, stream: str, role: str) -> Server | None:
        """Return a server in a role, or None after a step towards having one."""
        with self._network.connect() as client:
            controller = client.cluster.status().controller
            partition = client.stream(stream).partitions[0]
            if not controller or not partition.leader:
                return None
            followers = sorted(set(partition.replicas) - {controller, partition.leader})
            if role == FOLLOWER:
                return self._network.named(self._chance.choice(followers))
            if role == LEADER and partition.leader == controller:
                client.cluster.elect(stream, leader=followers[0])
                return None
            if role == CONTROLLER and partition.leader != controller and controller in partition.replicas:
                client.cluster.elect(stream, leader=controller)
                return None
            return self._network.named(controller if role == CONTROLLER else partition.leader)

    def _wait_until_working(
        self, scene: Scene, clients: Mapping[str, float], begin: float, at_least: float
    ) -> bool:
        """Wait until all clients work, and return whether they do in time.

        Without `patience`, they have to work at the same time.
        """
        earliest = begin + at_least
        while (now := time.monotonic()) < begin + (self.patience or MAX_SECONDS):
            since = earliest if self.patience else now - WORKING_SECONDS
            if now > earliest and scene.progress.all_succeeded_since(clients, since):
                return True
            time.sleep(POLL_INTERVAL)
        return False

    def _findings(
        self, outages: Mapping[str, float], limits: Mapping[str, float], when: str, *, working: bool
    ) -> list[str]:
        if self.patience:
            return [] if working else [f"{when}: some clients are stuck; outages: {_listed(outages)}"]
        found = check_outages(outages, limits, when)
        if not found and not working:  # occasional successes keep each outage short
            found.append(f"{when}: some clients still work only intermittently after {MAX_SECONDS:g} s")
        return found


def _listed(outages: Mapping[str, float]) -> str:
    return ", ".join(f"{client} {seconds:.1f}" for client, seconds in outages.items())
